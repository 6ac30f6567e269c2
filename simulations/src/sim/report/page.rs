//! `run --html`: one page about one run, without scripts or external files.
//!
//! Every row of the timeline is an SVG of [`COLUMNS`] columns, which the browser stretches to the
//! width of the page. Rows sum over all nodes, so the page does not grow with the cluster.

use lab::span::Span;

use super::Report;
use crate::sim::judge::Record;
use crate::sim::model::log::Answer;
use crate::sim::model::state::Ms;
use crate::sim::plan::Plan;

const COLUMNS: u32 = 120;

/// `timelines` has the [`timeline`] of the run with prismesh, and that of the run without.
pub(crate) fn render(title: &str, plan: &Plan, report: &Report, timelines: &[String; 2]) -> String {
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        title = escape(title),
        report = escape(&report.to_string()),
        axis = axis(plan.lasts),
        faults = faults(plan),
        with = timelines[0],
        without = timelines[1],
    )
}

/// The rows about one run: what clients noticed, and where their new connections went.
pub(crate) fn timeline(record: &Record<'_>) -> String {
    let lasts = record.plan.lasts;
    let answered = |is_chosen: &dyn Fn(&Answer) -> bool| -> Vec<Ms> {
        let answers = record
            .log
            .connections
            .iter()
            .filter_map(|connection| connection.answer);
        answers.filter(is_chosen).map(|answer| answer.at).collect()
    };
    let mut rows = histogram(
        "failed connections",
        "failed",
        &record.failed_connections(),
        lasts,
    );
    rows += &histogram("lost leases", "failed", &record.lost_leases(), lasts);
    rows += &histogram("cut watches", "wait", &record.cut_watches(), lasts);
    for apiserver in &record.apiservers {
        let label = format!("new connections to {}", record.name(*apiserver));
        rows += &histogram(
            &label,
            "answers",
            &answered(&|answer| answer.apiserver == *apiserver),
            lasts,
        );
    }
    let relayed = answered(&|answer| answer.is_relayed);
    rows + &histogram(
        "of these, through the load balancer",
        "answers",
        &relayed,
        lasts,
    )
}

fn axis(lasts: Ms) -> String {
    let intervals =
        [1, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600].map(|seconds| seconds * 1_000);
    let interval = intervals
        .into_iter()
        .find(|ms| lasts / ms < 10)
        .unwrap_or(lasts / 5);
    let ticks = (0..lasts.div_ceil(interval)).map(|tick| {
        let at = tick * interval;
        format!(
            "<span style='left:{:.2}%'>{} s</span>",
            100.0 * at as f64 / lasts as f64,
            at / 1_000
        )
    });
    format!(
        "<div class='row axis'><div></div><div>{}</div></div>",
        ticks.collect::<String>()
    )
}

fn faults(plan: &Plan) -> String {
    let x = |at: Ms| f64::from(COLUMNS) * at as f64 / plan.lasts as f64;
    let rows = plan.steps.iter().map(|step| {
        let width = x(step.lasts.unwrap_or(plan.lasts)).max(0.4);
        let bar = format!("M{:.2} .8h{width:.2}V.2h-{width:.2}z", x(step.at));
        row(
            &step.fault.to_string(),
            &format!("at {}", Span(step.at)),
            "fault",
            &bar,
        )
    });
    rows.collect()
}

fn histogram(label: &str, class: &str, times: &[Ms], lasts: Ms) -> String {
    let mut counts = [0_u32; COLUMNS as usize];
    for at in times {
        let column = usize::try_from(at * Ms::from(COLUMNS) / lasts).unwrap_or(usize::MAX);
        counts[column.min(counts.len() - 1)] += 1;
    }
    let highest = counts.into_iter().max().unwrap_or(0);
    let bars = (0..)
        .zip(counts)
        .filter(|(_, count)| *count > 0)
        .map(|(column, count)| {
            // One event among thousands still gets a visible line.
            let height = (f64::from(count) / f64::from(highest)).max(0.04);
            format!("M{column} 1h1v-{height:.2}h-1z")
        });
    row(
        label,
        &times.len().to_string(),
        class,
        &bars.collect::<String>(),
    )
}

fn row(label: &str, note: &str, class: &str, path: &str) -> String {
    let path = format!("<path class={class} d='{path}'/>");
    let svg = format!("<svg viewBox='0 0 {COLUMNS} 1' preserveAspectRatio=none>{path}</svg>");
    format!(
        "<div class=row><div>{}<small>{note}</small></div>{svg}</div>\n",
        escape(label)
    )
}

/// Escapes the content of an element. No name is ever put into an attribute.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
