//! The section of one scenario: description, faults, plots, invariants and figures.

use maud::{Markup, html};

use super::input::Chapter;
use super::matrices::checks;
use super::{charts, documentation, figures, table};
use crate::sim::judge::invariants::InvariantReport;
use crate::sim::plan::describe::DescribedStep;
use crate::sim::results::format::{count, label, number, span};
use crate::sim::results::outcome::Outcome;
use crate::sim::results::spread::{self, Spread};

/// Number of steps that are visible at first.
const STEPS: usize = 10;

pub(crate) fn intro(chapters: &[Chapter]) -> Markup {
    html! {
        @if !chapters.is_empty() {
            p {
                "Plots over time show one run: a failed one if there is one, with the most connections without an answer and the slowest first "
                "byte after 10 s. Grey background: a fault is in force, as listed above the plots. "
                button type="button" data-open="1" { "Open all" } " " button type="button" data-open="" { "Close all" }
            }
        }
    }
}

pub(crate) fn section(chapter: &Chapter, is_only_one: bool) -> anyhow::Result<Markup> {
    let failed = chapter.failed();
    let shown = chapter.worst();
    let plots = figures(&charts::of(chapter))?;
    let idle = chapter.invariants().iter().filter(|report| report.evaluated == 0).count();
    Ok(html! {
        details.scenario id={ "scenario-" (chapter.name) } open[failed > 0 || is_only_one] {
            summary {
                h3 { (chapter.name) }
                @if failed > 0 { span.chip.broken { "✗ " (failed) " of " (chapter.runs.len()) " failed" } }
                @else { span.chip.held { "✓ " (count(chapter.runs.len(), "run")) } }
                @if idle > 0 { span.chip.idle { (idle) " not exercised" } }
                (glance(chapter))
            }
            p.description { (chapter.scenario.map_or("A cluster from a file, or a scenario that this build does not know.", |scenario| scenario.description)) }
            p.facts { (facts(chapter)) "; shown: seed " (shown.seed) ", " (count(shown.nodes, "node")) ", " (count(shown.control_planes, "control plane")) }
            @if failed > 0 { ul.broken { @for failure in shown.failures() { li { (failure) } } } }
            (steps(shown))
            (plots)
            (invariants(chapter))
            (numbers(chapter))
            (turns(chapter))
        }
    })
}

fn glance(chapter: &Chapter) -> Markup {
    let all = spread::figures(chapter.runs.iter().copied());
    let max = |figure: &str| all.get(figure).map(|spread| span(spread.max));
    let (start, later) = (max("first_byte_slowest_ms"), max("first_byte_slowest_after_10_s_ms"));
    let failed: f64 = chapter.runs.iter().filter_map(|outcome| outcome.figures.get("connections_failed")).sum();
    html! {
        span.glance {
            @if let Some(later) = &later { "slowest first byte " (later) }
            @if let Some(start) = start.filter(|start| Some(start) != later.as_ref()) { " (" (start) " while agents start)" }
            @if all.contains_key("connections_failed") {
                ", " (if failed > 0.0 { number(failed) } else { "none".to_owned() }) " without an answer"
            }
        }
    }
}

/// The faults of the run in the plots, and the command that repeats it.
fn steps(shown: &Outcome) -> Markup {
    let second = |ms: u64| number(ms as f64 / 1e3);
    let when = |step: &DescribedStep| match step.until {
        Some(until) => format!("{} to {} s", second(step.at), second(until)),
        None => format!("{} s", second(step.at)),
    };
    let list = |steps: &[DescribedStep]| {
        html! { ul.steps { @for step in steps { li { span.when { (when(step)) } " " (step.what) } } } }
    };
    let (first, more) = shown.steps.split_at(shown.steps.len().min(STEPS));
    let all_answered = shown.figures.get("connections_failed") == Some(&0.0);
    html! {
        @if shown.steps.is_empty() { p.facts { "This run has no faults." } } @else {
            p.facts { "Faults in the plots:" }
            (list(first))
            @if !more.is_empty() { details { summary { (count(more.len(), "more step")) } (list(more)) } }
        }
        pre { (shown.command()) }
        @if all_answered { p.facts { "Connections without an answer: none." } }
        @for zone in shown.failed_connections() { p.facts { "Connections without an answer in " (zone) } }
    }
}

fn facts(chapter: &Chapter) -> String {
    let class = chapter.scenario.map_or("", |scenario| scenario.class.name());
    let range = |of: fn(&Outcome) -> usize| {
        let (min, max) =
            chapter.runs.iter().map(|outcome| of(outcome)).fold((usize::MAX, 0), |(min, max), it| (min.min(it), max.max(it)));
        if min >= max { max.to_string() } else { format!("{min} to {max}") }
    };
    let seeds =
        if chapter.runs.len() == 1 { format!("seed {}", chapter.runs[0].seed) } else { format!("{} seeds", chapter.runs.len()) };
    let lasts = Spread::of(chapter.runs.iter().map(|outcome| outcome.virtual_ms as f64)).map_or(0.0, |spread| spread.p50);
    let sizes =
        format!("{} nodes, {} of them control planes", range(|outcome| outcome.nodes), range(|outcome| outcome.control_planes));
    let class = if class.is_empty() { String::new() } else { format!("{class}, ") };
    format!("{class}{}, {seeds}, {sizes}", span(lasts))
}

fn invariants(chapter: &Chapter) -> Markup {
    let rows: Vec<Vec<Markup>> = chapter
        .invariants()
        .iter()
        .map(|report| {
            let class = if report.broken > 0 {
                "broken"
            } else if report.evaluated > 0 {
                "held"
            } else {
                "idle"
            };
            let sign = match class {
                "broken" => "✗ ",
                "held" => "✓ ",
                _ => "",
            };
            let rule = documentation::invariant(&report.name).unwrap_or_default();
            vec![
                html! { (report.number) },
                html! { b { (report.name) } " " small { (rule) } },
                html! { span.cell.(class) { (sign) (checks(report)) } (violations(chapter, &report.name)) },
            ]
        })
        .collect();
    html! { @if !rows.is_empty() { h4 { "Invariants" } div.report { (table(&["", "invariant", "over all seeds"], &rows)) } } }
}

/// The first violations of one invariant, for each seed.
fn violations(chapter: &Chapter, name: &str) -> Markup {
    let of = |outcome: &&Outcome| -> Option<(u64, InvariantReport)> {
        let report = outcome.invariants.iter().find(|report| report.name == name && report.broken > 0)?;
        Some((outcome.seed, report.clone()))
    };
    let broken: Vec<(u64, InvariantReport)> = chapter.runs.iter().filter_map(of).collect();
    html! {
        @if !broken.is_empty() {
            ul.violations {
                @for (seed, report) in broken.iter().take(10) {
                    @for first in report.first.iter().take(3) { li { "seed " (seed) ", at " (first.at) " ms: " (first.what) } }
                }
            }
        }
    }
}

fn numbers(chapter: &Chapter) -> Markup {
    let all = spread::figures(chapter.runs.iter().copied());
    let rows: Vec<Vec<Markup>> = all
        .iter()
        .map(|(name, spread)| {
            let (words, unit) = label(name);
            let mut row = vec![html! { (words) @if !unit.is_empty() { " (" (unit) ")" } }];
            row.extend([spread.min, spread.p50, spread.p99, spread.max].map(|value| html! { (number(value)) }));
            row
        })
        .collect();
    html! {
        @if !rows.is_empty() {
            details {
                summary { "Figures over seeds" }
                (table(&["figure", "min", "p50", "p99", "max"], &rows))
                p.facts { "Longest queues: " (peaks(chapter)) }
            }
        }
    }
}

fn peaks(chapter: &Chapter) -> String {
    let max = |of: fn(&Outcome) -> usize| number(chapter.runs.iter().map(|outcome| of(outcome)).max().unwrap_or(0) as f64);
    format!(
        "{} datagrams in one socket, {} open connections, {} events of the model.",
        max(|outcome| outcome.peaks.datagrams),
        max(|outcome| outcome.peaks.connections),
        max(|outcome| outcome.peaks.queued_events)
    )
}

fn turns(chapter: &Chapter) -> Markup {
    use crate::sim::results::convergence::ServerChange;
    let all =
        chapter.runs.iter().flat_map(|outcome| outcome.convergence.iter().map(move |convergence| (outcome.seed, convergence)));
    let rows: Vec<Vec<Markup>> = all
        .map(|(seed, convergence)| {
            let what = match convergence.what {
                ServerChange::Came => "starts to serve",
                ServerChange::Went => "stops serving",
            };
            let after = Spread::of(convergence.after_ms.iter().map(|ms| *ms as f64));
            let time = |of: fn(&Spread) -> f64| after.as_ref().map_or_else(|| "–".to_owned(), |after| number(of(after)));
            vec![
                html! { (seed) },
                html! { (convergence.apiserver) " " (what) },
                html! { (number(convergence.at as f64)) },
                html! { (convergence.after_ms.len()) " of " (convergence.nodes) },
                html! { (time(|after| after.min)) },
                html! { (time(|after| after.p50)) },
                html! { (time(|after| after.max)) },
            ]
        })
        .collect();
    html! {
        @if !rows.is_empty() {
            details {
                summary { "Convergence: when nodes noticed" }
                (table(&["seed", "what", "at (ms)", "nodes", "first (ms)", "p50 (ms)", "last (ms)"], &rows))
            }
        }
    }
}
