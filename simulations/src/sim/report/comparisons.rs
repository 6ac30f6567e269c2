//! Sections besides the scenarios: baselines, cluster size, calibration.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};

use super::input::{ReportInput, forwarder};
use super::{charts, figures, table};
use crate::sim::measure::calibration::NOT_COMPARED;
use crate::sim::measure::limits::{self, FIGURES, Limit};
use crate::sim::play::run::Forwarder;
use crate::sim::results::format::{label, number, span};
use crate::sim::results::outcome::Outcome;
use crate::sim::results::waits::Waits;

fn named(figure: &str) -> Markup {
    let (words, unit) = label(figure);
    html! { (words) @if !unit.is_empty() { " (" (unit) ")" } }
}

/// The same scenarios and seeds without prismesh.
pub(crate) fn baselines(all: &ReportInput) -> anyhow::Result<Markup> {
    if all.baselines.is_empty() {
        return Ok(html! {});
    }
    let key = |outcome: &Outcome| (outcome.scenario.clone(), outcome.seed);
    let played: BTreeSet<_> = all.baselines.iter().map(key).collect();
    let mut by: BTreeMap<Forwarder, Vec<&Outcome>> = BTreeMap::new();
    for outcome in all.outcomes.iter().filter(|outcome| played.contains(&key(outcome))).chain(&all.baselines) {
        by.entry(outcome.by).or_default().push(outcome);
    }
    let by: Vec<(Forwarder, Vec<&Outcome>)> = by.into_iter().collect();
    let plot = figures(&charts::by_forwarder(&by).into_iter().collect::<Vec<_>>())?;
    let scenarios: BTreeSet<&str> = all.baselines.iter().map(|outcome| outcome.scenario.as_str()).collect();
    let max = by.iter().flat_map(|(_, runs)| shares(runs)).fold(0.0, f64::max);
    let mut rows = Vec::new();
    for scenario in std::iter::once(None).chain(scenarios.into_iter().map(Some)) {
        for (place, (carried_by, runs)) in by.iter().enumerate() {
            let runs: Vec<&Outcome> =
                runs.iter().copied().filter(|outcome| scenario.is_none_or(|name| name == outcome.scenario)).collect();
            if !runs.is_empty() {
                let first = if place == 0 { scenario.unwrap_or("all scenarios") } else { "" };
                rows.push(forwarded(first, *carried_by, &runs, max));
            }
        }
    }
    Ok(html! {
        p {
            "The same clusters, clients, faults and seeds without prismesh: with the load balancer alone, and with a "
            strong { "model of the rules that KubePrism publishes" } ", not KubePrism itself. " (UNMODELLED)
        }
        p {
            "Quantiles are of all connections; one without an answer counts as the slowest. Faults of agents (" code { "agent-*" } ", "
            code { "agents-*" } ") do not affect the others, which have no agents."
        }
        (plot)
        (table(&["scenario", "forwarded by", "connections", "without an answer", "share", "p50", "p99", "slowest answered", "oldest lease (s)"], &rows))
    })
}

/// What the model of KubePrism's rules lacks.
const UNMODELLED: &str = "The model knows every apiserver at once, which favours it, and lacks the TCP user timeout of 30 s, which \
                          does not.";

/// The share of connections without an answer, scenario by scenario.
fn shares(runs: &[&Outcome]) -> Vec<f64> {
    let mut sums: BTreeMap<&str, (f64, f64)> = BTreeMap::new();
    for outcome in runs {
        let (connections, failed) = sums.entry(&outcome.scenario).or_default();
        *connections += outcome.figures.get("connections").copied().unwrap_or(0.0);
        *failed += outcome.figures.get("connections_failed").copied().unwrap_or(0.0);
    }
    sums.into_values().map(|(connections, failed)| failed / connections.max(1.0)).collect()
}

/// A row with a bar, relative to the greatest share.
fn forwarded(scenario: &str, by: Forwarder, runs: &[&Outcome], greatest: f64) -> Vec<Markup> {
    let sum = |name: &str| runs.iter().filter_map(|outcome| outcome.figures.get(name)).sum::<f64>();
    let max = |name: &str| runs.iter().filter_map(|outcome| outcome.figures.get(name)).copied().reduce(f64::max);
    let (connections, failed) = (sum("connections"), sum("connections_failed"));
    let share = failed / connections.max(1.0);
    let waits = Waits::of(runs.iter().copied());
    let bar = 100.0 * share / greatest.max(f64::MIN_POSITIVE);
    let or_none = |value: Option<f64>, text: fn(f64) -> String| value.map_or_else(|| "–".to_owned(), text);
    vec![
        html! { @if !scenario.is_empty() { b { (scenario) } } },
        html! { (forwarder(by)) },
        html! { (number(connections)) },
        html! { (if failed > 0.0 { number(failed) } else { "none".to_owned() }) },
        html! { span.bar { i style={ "width:" (format!("{bar:.1}")) "%" } {} } (format!("{:.2}%", share * 100.0)) },
        html! { (waits.quantile(0.5)) },
        html! { (waits.quantile(0.99)) },
        html! { (or_none(max("first_byte_slowest_ms"), span)) },
        html! { (or_none(max("lease_age_oldest_s"), number)) },
    ]
}

/// Costs and convergence times by cluster size.
pub(crate) fn growth(all: &ReportInput) -> anyhow::Result<Markup> {
    if all.growth.is_empty() {
        return Ok(html! {});
    }
    let grown = charts::grown(&all.growth);
    let plotted = FIGURES.iter().filter_map(|named| Some((named, grown.get(named.figure).filter(|points| points.len() > 1)?)));
    let plots = figures(&plotted.map(|(named, points)| charts::growth(named, points)).collect::<Vec<_>>())?;
    let sizes: BTreeSet<usize> = all.growth.iter().map(|point| point.nodes).collect();
    let head: Vec<String> = std::iter::once("figure".to_owned())
        .chain(sizes.iter().map(|nodes| format!("{} nodes", number(*nodes as f64))))
        .collect();
    let row = |name: &&str| {
        let at = |nodes: usize| grown[name].iter().find(|(size, _)| *size == nodes).map(|(_, value)| *value);
        let cells = sizes.iter().map(|nodes| measured(at(*nodes), limits::limit(name, *nodes)));
        let words = match limits::words(name) {
            Some(known) => html! { b { (known.words) } " (" (known.unit) ")" },
            None => named(name),
        };
        std::iter::once(words).chain(cells).collect()
    };
    let rows: Vec<Vec<Markup>> = limits::ordered(&all.growth).iter().map(row).collect();
    let head: Vec<&str> = head.iter().map(String::as_str).collect();
    Ok(html! {
        p {
            "Dashed: the limit, which is a minimum for speed. Speed depends on the machine and fails no run. Each figure is the worst of all "
            "measured events: one worker in ten joins at once, an apiserver dies, the machine of a control plane loses power, a control plane "
            "joins, an apiserver drains, agents restart. Above 1,000 nodes only the new control plane and the restarts are measured."
        }
        (plots)
        (table(&head, &rows))
    })
}

/// A figure beside its limit.
fn measured(value: Option<f64>, limit: Option<Limit>) -> Markup {
    let Some(value) = value else { return html! { "–" } };
    let Some(limit) = limit else { return html! { (number(value)) } };
    let class = match (limit.is_met(value), limit.is_binding()) {
        (true, _) => "held",
        (false, true) => "broken",
        (false, false) => "partly",
    };
    let beside = format!("at {} {}", if limit.at_least { "least" } else { "most" }, number(limit.bound));
    html! { (number(value)) " " span.cell.(class) { (beside) } }
}

pub(crate) fn calibration(all: &ReportInput) -> Markup {
    if all.calibration.is_empty() {
        return html! {};
    }
    let mut rows = Vec::new();
    for row in &all.calibration {
        let names: BTreeSet<&String> = row.real.keys().chain(row.model.keys()).collect();
        for (place, name) in names.into_iter().enumerate() {
            let (real, model) = (row.real.get(name), row.model.get(name));
            let text = |value: Option<&f64>| value.map_or_else(|| "–".to_owned(), |value| number(*value));
            let ratio = row.ratio(name).map_or_else(|| "–".to_owned(), |ratio| format!("{ratio:.2}"));
            rows.push(vec![
                html! { @if place == 0 { b { (row.row) } } },
                named(name),
                html! { (text(real)) },
                html! { (text(model)) },
                html! { (ratio) },
            ]);
        }
    }
    html! {
        p { "The same faults on real sockets of this machine and in the model. Ratio: model / real." }
        p.none { (NOT_COMPARED) }
        (table(&["fault", "figure", "real sockets", "model", "ratio"], &rows))
    }
}
