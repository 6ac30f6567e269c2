//! The top of the page: number of runs, failures and confidence; and the limits of the model.

use std::collections::BTreeSet;

use maud::{Markup, html};

use super::documentation;
use super::input::{Chapter, ReportInput};
use crate::sim::results::failure_bound;
use crate::sim::results::format::{count, number, span};
use crate::sim::results::outcome::Outcome;
use crate::sim::results::waits::Waits;

pub(crate) fn summary(all: &ReportInput, chapters: &[Chapter]) -> Markup {
    let runs = all.outcomes.len();
    let failed = all.outcomes.iter().filter(|outcome| !outcome.passed()).count();
    let class = if failed > 0 { "broken" } else { "held" };
    html! {
        header {
            h1 { "prismesh in simulated clusters" }
            p.lead {
                "Clusters in virtual time: every node runs the real agent, with a modelled network, modelled apiservers and modelled clients. "
                "Runs are checked against the state of the model, not against what agents report."
            }
            @if runs > 0 {
                p.state.(class) {
                    strong { (if failed == 0 { "None of " } else { "" }) @if failed > 0 { (number(failed as f64)) " of " } (count(runs, "run")) " failed." }
                    " " (confidence(failed, runs))
                }
                (tiles(all, chapters))
            }
            (not_exercised(chapters))
            (builds(all))
        }
    }
}

fn confidence(failed: usize, runs: usize) -> String {
    if failed > 0 {
        return "Failures and the commands that repeat them are listed below.".to_owned();
    }
    let Some(max) = failure_bound(runs) else { return String::new() };
    format!("So at most {max:.2}% of runs of these scenarios with other seeds fail, with 95% confidence (3/n).")
}

fn tiles(all: &ReportInput, chapters: &[Chapter]) -> Markup {
    let runs: Vec<&Outcome> = all.outcomes.iter().collect();
    let sum = |figure: &str| runs.iter().filter_map(|outcome| outcome.figures.get(figure)).sum::<f64>();
    let virtual_ms: u64 = runs.iter().map(|outcome| outcome.virtual_ms).sum();
    let failed = sum("connections_failed");
    let waits = Waits::of(runs.iter().copied());
    let unanswered = if failed > 0.0 { number(failed) } else { "none".to_owned() };
    let seeds: BTreeSet<u64> = runs.iter().map(|outcome| outcome.seed).collect();
    let needless: u64 =
        chapters.iter().flat_map(Chapter::invariants).filter(|held| held.number == 1).map(|held| held.broken).sum();
    let tile = |figure: String, what: String| html! { div.tile { b { (figure) } span { (what) } } };
    html! {
        div.tiles {
            (tile(number(chapters.len() as f64), format!("scenarios, {}", count(seeds.len(), "seed"))))
            (tile(span(virtual_ms as f64), format!("virtual time, simulated in {}", span(all.wall_s * 1e3))))
            (tile(number(sum("connections")), "client connections".to_owned()))
            (tile(unanswered, format!("of them without an answer; {} of these could have had one", number(needless as f64))))
            (tile(waits.quantile(0.5), "to the first byte (median)".to_owned()))
            (tile(waits.quantile(0.99), format!("p99; p99.9 is {}", waits.quantile(0.999))))
        }
    }
}

/// Invariants that no run exercised.
fn not_exercised(chapters: &[Chapter]) -> Markup {
    let all: Vec<_> = chapters.iter().flat_map(Chapter::invariants).collect();
    let tried: BTreeSet<&str> = all.iter().filter(|held| held.evaluated > 0).map(|held| held.name.as_str()).collect();
    let mut names: Vec<(u8, &str)> =
        all.iter().filter(|held| !tried.contains(held.name.as_str())).map(|held| (held.number, held.name.as_str())).collect();
    names.sort_unstable();
    names.dedup();
    html! {
        @if !names.is_empty() {
            p.warning {
                strong { "Not exercised by any of these runs: " }
                @for (place, (number, name)) in names.iter().enumerate() { @if place > 0 { ", " } (number) " " (name) }
                ". These results do not show that they hold."
            }
        }
    }
}

fn builds(all: &ReportInput) -> Markup {
    html! {
        @for (build, files) in &all.builds {
            p.build {
                "prismesh " (build.version) ", " (build.profile) " build, " (build.machine) " (" (files.join(", ")) ")"
            }
        }
        @if all.builds.len() > 1 { p.build { "The results are of different builds. " code { "compare" } " shows their differences." } }
        @if all.repeated > 0 { p.build { (count(all.repeated, "run")) " in more than one file, counted once." } }
    }
}

pub(crate) fn failures(chapters: &[Chapter]) -> Markup {
    let failed: Vec<&Outcome> =
        chapters.iter().flat_map(|chapter| &chapter.runs).copied().filter(|outcome| !outcome.passed()).collect();
    html! {
        @if !failed.is_empty() {
            section.failures id="failures" {
                h2 { "Failures" }
                @for outcome in &failed {
                    div.failure {
                        h3 { a href={ "#scenario-" (outcome.scenario) } { (outcome.scenario) } ", seed " (outcome.seed) }
                        ul { @for failure in outcome.failures() { li { (failure) } } }
                        pre { (outcome.command()) }
                    }
                }
            }
        }
    }
}

pub(crate) fn left_out() -> Markup {
    html! {
        p { strong { "Not modelled: " } (documentation::left_out()) }
        p {
            "A modelled network differs from a real one in unknown ways. Runs without failures say something about these scenarios, and "
            "nothing about others."
        }
        p {
            "\"KubePrism\" is a model of the rules that KubePrism publishes, not KubePrism itself. It knows each apiserver at once, which "
            "favours it, and lacks the TCP user timeout of 30 s, which does not. Delays are whole milliseconds, and computing takes no time."
        }
    }
}
