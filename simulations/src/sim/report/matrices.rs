//! Tables of scenarios by invariant and by mutator.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};

use super::documentation;
use super::input::{Chapter, InvariantSummary, ReportInput};
use crate::sim::results::MutationResult;
use crate::sim::results::format::{count, number};

fn link(name: &str) -> Markup {
    html! { a href={ "#scenario-" (name) } { (name) } }
}

/// Numbers and names of invariants. Some have several parts with the same number.
type Rules = Vec<(u8, String)>;

pub(crate) fn invariants(chapters: &[Chapter]) -> Markup {
    let mut rules: Rules = Vec::new();
    for report in chapters.iter().flat_map(Chapter::invariants) {
        if rules.iter().all(|(_, name)| *name != report.name) {
            rules.push((report.number, report.name));
        }
    }
    rules.sort_by_key(|(number, _)| *number);
    html! {
        @if !rules.is_empty() {
            p {
                "Number of checks of each invariant in which it could have been violated, over all seeds: "
                span.cell.held { "✓ 1.2k" } " checks without violation, " span.cell.broken { "✗ 3" } " violations, "
                span.cell.idle { "–" } " not exercised."
            }
            ol.rules {
                @for (number, name) in &rules {
                    li value=(number) { b { (name) } @if let Some(rule) = documentation::invariant(name) { ": " (rule) } }
                }
            }
            div.wide.tall tabindex="0" {
                table.matrix.invariants {
                    thead {
                        tr {
                            th { "scenario" }
                            th { span { "runs" } }
                            @for (number, name) in &rules {
                                th { span title=[documentation::invariant(name)] { (number) " " (name) } }
                            }
                            th { span title="expectations, errors, leftovers" { "other failures" } }
                        }
                    }
                    tbody { @for chapter in chapters { (row(chapter, &rules)) } }
                }
            }
        }
    }
}

fn row(chapter: &Chapter, rules: &Rules) -> Markup {
    let all = chapter.invariants();
    let otherwise =
        chapter.runs.iter().filter(|outcome| outcome.broken_kinds().iter().any(|kind| !kind.starts_with("invariant")));
    let otherwise = otherwise.count();
    html! {
        tr {
            th scope="row" { (link(chapter.name)) }
            td.n { (chapter.runs.len()) }
            @for (_, name) in rules { td { (cell(all.iter().find(|report| report.name == *name))) } }
            td { @if otherwise > 0 { span.cell.broken title="expectations, errors, leftovers" { "✗ " (otherwise) } } }
        }
    }
}

fn cell(report: Option<&InvariantSummary>) -> Markup {
    match report {
        Some(report) if report.broken > 0 => html! { span.cell.broken title=(checks(report)) { "✗ " (short(report.broken)) } },
        Some(report) if report.evaluated > 0 => {
            html! { span.cell.held title=(checks(report)) { "✓ " (short(report.evaluated)) } }
        }
        _ => html! { span.cell.idle title="not exercised" { "–" } },
    }
}

pub(crate) fn checks(report: &InvariantSummary) -> String {
    match (report.evaluated, report.broken) {
        (0, 0) => "not exercised".to_owned(),
        (1, 0) => "1 check without violation".to_owned(),
        (evaluated, 0) => format!("{} checks without violation", number(evaluated as f64)),
        (evaluated, broken) => format!("violated in {} of {} checks", number(broken as f64), number(evaluated as f64)),
    }
}

pub(crate) fn mutators(all: &ReportInput) -> Markup {
    if all.matrix.is_empty() {
        return html! {};
    }
    let mut aims: BTreeMap<&str, u8> = BTreeMap::new();
    let mut cells: BTreeMap<(&str, &str), Vec<&MutationResult>> = BTreeMap::new();
    for caught in &all.matrix {
        aims.insert(&caught.mutator, caught.invariant);
        cells.entry((&caught.scenario, &caught.mutator)).or_default().push(caught);
    }
    let mut order: Vec<(u8, &str)> = aims.iter().map(|(name, aim)| (*aim, *name)).collect();
    order.sort_unstable();
    let scenarios: BTreeSet<&str> = all.matrix.iter().map(|caught| caught.scenario.as_str()).collect();
    let missed: Vec<&str> =
        aims.keys().copied().filter(|name| !all.matrix.iter().any(|caught| caught.mutator == *name && hit(caught))).collect();
    let idle: Vec<&str> = scenarios
        .iter()
        .copied()
        .filter(|name| !all.matrix.iter().any(|caught| caught.scenario == *name && any(caught)))
        .collect();
    html! {
        p {
            "Each mutator adds one deliberate defect to all agents. A cell lists the violated invariants, and "
            b { "+" } " for other failures. The invariant that must detect the mutator is bold on green. "
            strong { (aims.len() - missed.len()) " of " (count(aims.len(), "mutator")) } " were detected by it in at least one scenario."
        }
        @if !missed.is_empty() { p.warning { strong { "Not detected by their invariant: " } (missed.join(", ")) } }
        @if !idle.is_empty() { p.warning { strong { "Scenarios that detected no mutator: " } (idle.join(", ")) } }
        div.wide.tall tabindex="0" {
            table.matrix.mutators {
                thead { tr { th { "scenario" } @for (aim, name) in &order { th { span { (name) @if *aim > 0 { " (" (aim) ")" } } } } } }
                tbody {
                    @for scenario in &scenarios {
                        tr {
                            th scope="row" { (link(scenario)) }
                            @for (_, name) in &order { td { (noticed(cells.get(&(*scenario, *name)))) } }
                        }
                    }
                }
            }
        }
    }
}

/// Detected by its own invariant, or, for 0, by another check.
fn hit(caught: &MutationResult) -> bool {
    match caught.invariant {
        0 => caught.otherwise,
        invariant => caught.caught_by.contains(&invariant),
    }
}

fn any(caught: &MutationResult) -> bool {
    !caught.caught_by.is_empty() || caught.otherwise
}

fn noticed(caught: Option<&Vec<&MutationResult>>) -> Markup {
    let Some(caught) = caught else { return html! { span.cell.idle title="not run" { "·" } } };
    let by: BTreeSet<u8> = caught.iter().flat_map(|caught| &caught.caught_by).copied().collect();
    let aim = caught.first().map(|caught| caught.invariant);
    let otherwise = caught.iter().any(|caught| caught.otherwise);
    let class = if caught.iter().any(|caught| hit(caught)) {
        "held"
    } else if by.is_empty() && !otherwise {
        "idle"
    } else {
        "partly"
    };
    html! {
        span.cell.(class) {
            @if by.is_empty() && !otherwise { "–" }
            @for number in &by { @if Some(*number) == aim { b { (number) } } @else { (number) } " " }
            @if otherwise && aim == Some(0) { b { "+" } } @else if otherwise { "+" }
        }
    }
}

/// A count in at most four characters.
fn short(count: u64) -> String {
    let count = count as f64;
    match count {
        _ if count < 1e3 => format!("{count}"),
        _ if count < 1e4 => format!("{:.1}k", count / 1e3),
        _ if count < 1e6 => format!("{:.0}k", count / 1e3),
        _ if count < 1e7 => format!("{:.1}M", count / 1e6),
        _ => format!("{:.0}M", count / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_fits_a_narrow_cell() {
        assert_eq!([short(7), short(1_240), short(12_400), short(2_400_000)], ["7", "1.2k", "12k", "2.4M"]);
    }
}
