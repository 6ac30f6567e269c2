//! `run --html`: one page about one run, without scripts or external files.
//!
//! Every row of the timeline is an SVG of [`COLUMNS`] columns, which the browser stretches to the
//! width of the page. Rows sum over all nodes, so the page does not grow with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use prismesh::internal::engine::event::HealthState;

use super::outcome::Outcome;
use crate::sim::judge::queries::state_in;
use crate::sim::model::log::{ClientConn, ClientEnd};
use crate::sim::model::state::Ms;
use crate::sim::play::run::RunResult;

const COLUMNS: usize = 120;
/// The states in the order in which they are stacked, with their CSS classes and meanings.
const STATES: [(Option<HealthState>, &str, &str); 6] = [
    (Some(HealthState::Down), "down", "down: two probes failed"),
    (
        Some(HealthState::Suspect),
        "suspect",
        "suspect: one probe failed, or traffic or other nodes say so",
    ),
    (
        Some(HealthState::NotReady),
        "not-ready",
        "not ready, although it answers",
    ),
    (
        Some(HealthState::Unverified),
        "unverified",
        "unverified: no valid certificate yet",
    ),
    (None, "absent", "not used: unknown, rejected or forgotten"),
    (Some(HealthState::Ready), "ready", "ready"),
];

/// One value for each column.
type Series = Vec<u64>;

pub(crate) fn render(description: &str, result: &RunResult, outcome: &Outcome) -> String {
    let timeline = Timeline {
        result,
        column_ms: result.ended.div_ceil(COLUMNS as Ms).max(1),
    };
    let title = escape(&format!("{}, seed {}", outcome.scenario, outcome.seed));
    let failures: String = outcome
        .failures()
        .iter()
        .map(|failure| format!("<li>{}</li>", escape(failure)))
        .collect();
    let verdict = if outcome.passed() {
        "<b class=passed>Passed.</b> prismesh kept all its guarantees in this run. A connection may still fail if its node can reach no apiserver."
    } else {
        "<b class=failed>Failed.</b> The first violation of each kind:"
    };
    let legend: String = STATES
        .iter()
        .rev()
        .map(|(_, class, meaning)| format!("<span><i class={class}></i>{meaning}</span>"))
        .collect();
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        title = title,
        description = escape(description),
        nodes = result.names.len(),
        control_planes = result.plan.cluster.control_planes(),
        seconds = result.ended / 1_000,
        column_ms = timeline.column_ms,
        verdict = verdict,
        failures = failures,
        axis = timeline.axis(),
        faults = timeline.faults(),
        legend = legend,
        endpoints = timeline.endpoint_states(),
        clients = timeline.clients(),
        answers = timeline.answers(),
        command = escape(&outcome.command),
    )
}

struct Timeline<'a> {
    result: &'a RunResult,
    column_ms: Ms,
}

impl Timeline<'_> {
    /// The horizontal position of a time, in columns.
    fn x(&self, at: Ms) -> f64 {
        at.min(self.result.ended) as f64 / self.column_ms as f64
    }

    /// Combines the values that fall into each column. Values after the end of the run are left
    /// out.
    fn series(
        &self,
        values: impl Iterator<Item = (Ms, u64)>,
        combine: fn(u64, u64) -> u64,
    ) -> Series {
        let mut series = vec![0; COLUMNS];
        for (at, value) in values.filter(|(at, _)| *at < self.result.ended) {
            let column = &mut series[usize::try_from(at / self.column_ms).unwrap_or(0)];
            *column = combine(*column, value);
        }
        series
    }

    fn count(&self, times: impl Iterator<Item = Ms>) -> Series {
        self.series(times.map(|at| (at, 1)), u64::saturating_add)
    }

    fn axis(&self) -> String {
        let ended = self.result.ended;
        let intervals =
            [1, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600].map(|seconds| seconds * 1_000);
        let interval = intervals
            .into_iter()
            .find(|ms| ended / ms < 10)
            .unwrap_or(ended / 5);
        let ticks = (0..ended.div_ceil(interval))
            .map(|tick| tick * interval)
            .map(|at| {
                format!(
                    "<span style='left:{:.2}%'>{} s</span>",
                    100.0 * self.x(at) / COLUMNS as f64,
                    at / 1_000
                )
            });
        format!(
            "<div class='row axis'><div></div><div>{}</div></div>",
            ticks.collect::<String>()
        )
    }

    /// One row for each kind of step, with a bar for each time that it happens.
    fn faults(&self) -> String {
        let mut steps: Vec<_> = self.result.plan.steps.iter().collect();
        steps.sort_by_key(|step| step.at);
        let mut rows = String::new();
        while let Some(first) = steps.first().copied() {
            let same: Vec<_> = steps
                .extract_if(.., |step| step.what == first.what)
                .collect();
            let bars = same.iter().map(|step| {
                let (from, to) = (self.x(step.at), self.x(step.at + step.lasts.unwrap_or(0)));
                format!("M{from:.2} .8h{:.2}V.2H{from:.2}z", (to - from).max(0.4))
            });
            let from = first.at as f64 / 1e3;
            let when = match (same.len(), first.lasts) {
                (1, Some(lasts)) => {
                    format!("from {from:.1} s to {:.1} s", from + lasts as f64 / 1e3)
                }
                (1, None) => format!("at {from:.1} s"),
                (times, _) => format!("{times} times from {from:.1} s on"),
            };
            rows += &row(
                &first.what.to_string(),
                &when,
                &format!("<path class=fault d='{}'/>", bars.collect::<String>()),
            );
        }
        if rows.is_empty() {
            "<p>None.</p>".to_owned()
        } else {
            rows
        }
    }

    /// One row for each endpoint: how many of the running agents have it in each state.
    fn endpoint_states(&self) -> String {
        let mut rows = String::new();
        for (endpoint, name) in self.endpoints() {
            let mut layers = STATES.map(|(_, class, _)| (class, vec![0; COLUMNS]));
            let mut agents = vec![0; COLUMNS];
            for (column, from) in (0..COLUMNS).zip((0..).map(|column| column * self.column_ms)) {
                for (run, _) in self.result.running(from) {
                    // The worst state within the column counts, so that a short suspicion is
                    // visible.
                    let routings = self.result.log.routings.get(&run).into_iter().flatten();
                    let within = routings
                        .filter(|(at, _)| (from..from + self.column_ms).contains(at))
                        .map(|(_, routing)| &**routing);
                    let states = within
                        .chain(self.result.routing_of(run, from))
                        .map(|routing| state_in(routing, endpoint));
                    let worst = states.max().flatten();
                    layers[STATES
                        .iter()
                        .position(|(state, ..)| *state == worst)
                        .unwrap_or(0)]
                    .1[column] += 1;
                    agents[column] += 1;
                }
            }
            rows += &row(&name, &endpoint.to_string(), &stacked(&layers, &agents));
        }
        rows
    }

    fn clients(&self) -> String {
        let waits = self.series(
            self.result
                .proxied()
                .filter_map(|client| client.hello.zip(client.wait())),
            u64::max,
        );
        // A scale of at least a second keeps ordinary round trips from looking like trouble.
        let (longest, scale) = (highest(&waits), highest(&waits).max(1_000));
        [
            self.bad_ends("new connections that failed", ClientConn::failed),
            self.bad_ends("refused, because no agent ran", |client| {
                client.hello.is_none()
            }),
            self.bad_ends("open connections that broke", |client| {
                client.first_byte.is_some()
            }),
            row(
                "wait for an answer",
                &format!("the longest was {longest} ms"),
                &bars("wait", scale, waits),
            ),
        ]
        .concat()
    }

    /// A row of the selected connections that ended against the will of their clients.
    fn bad_ends(&self, label: &str, is_selected: fn(&ClientConn) -> bool) -> String {
        let is_bad = |&(at, end): &(Ms, ClientEnd)| {
            at < self.result.ended && !matches!(end, ClientEnd::Done | ClientEnd::Over)
        };
        let selected = self.result.proxied().filter(|client| is_selected(client));
        let ends: Vec<_> = selected
            .filter_map(|client| Some((client.ended.filter(is_bad)?.0, client.node)))
            .collect();
        let nodes: BTreeSet<&str> = ends
            .iter()
            .map(|(_, node)| self.result.names[*node].as_str())
            .collect();
        let note = match nodes.len() {
            0 => "none".to_owned(),
            1..=3 => format!("{}, on {}", ends.len(), Vec::from_iter(nodes).join(", ")),
            many => format!("{}, on {many} nodes", ends.len()),
        };
        let series = self.count(ends.into_iter().map(|(at, _)| at));
        row(label, &note, &bars("failed", highest(&series), series))
    }

    /// One row for each endpoint: the new connections that it answered. All rows have one scale.
    fn answers(&self) -> String {
        let endpoints = self.endpoints();
        let answered_by = |endpoint: &SocketAddr| {
            let clients = self.result.proxied().filter(|client| {
                self.result
                    .upstream(client)
                    .is_some_and(|up| up.to == *endpoint)
            });
            self.count(clients.filter_map(|client| client.first_byte))
        };
        let all: Vec<Series> = endpoints.keys().map(answered_by).collect();
        let scale = all.iter().map(highest).max().unwrap_or(0);
        let rows = endpoints.iter().zip(all).map(|((endpoint, name), series)| {
            let note = format!("{endpoint} answered {}", series.iter().sum::<u64>());
            row(name, &note, &bars("answers", scale, series))
        });
        rows.collect()
    }

    /// Every address at which a server ever was, with the name of its machine.
    fn endpoints(&self) -> BTreeMap<SocketAddr, String> {
        let servers = self
            .result
            .history
            .during(0, self.result.ended)
            .flat_map(|state| &state.servers);
        let machines: BTreeMap<_, _> = servers
            .map(|(addr, server)| (*addr, server.machine))
            .collect();
        let name = |machine: usize| {
            self.result
                .names
                .get(machine)
                .map_or("load balancer", String::as_str)
                .to_owned()
        };
        machines
            .into_iter()
            .map(|(addr, machine)| (addr, name(machine)))
            .collect()
    }
}

fn row(label: &str, note: &str, paths: &str) -> String {
    let svg = format!("<svg viewBox='0 0 {COLUMNS} 1' preserveAspectRatio=none>{paths}</svg>");
    format!(
        "<div class=row><div>{}<small>{}</small></div>{svg}</div>\n",
        escape(label),
        escape(note)
    )
}

fn highest(series: &Series) -> u64 {
    series.iter().copied().max().unwrap_or(0)
}

fn bars(class: &str, scale: u64, series: Series) -> String {
    stacked(&[(class, series)], &vec![scale; COLUMNS])
}

/// Stacks the layers from the bottom up. In each column the value in `scale` has the full height.
fn stacked(layers: &[(&str, Series)], scale: &Series) -> String {
    let mut bottoms = [1.0; COLUMNS];
    let mut paths = String::new();
    for (class, series) in layers {
        let mut outline = String::new();
        for (column, value) in series.iter().enumerate().filter(|(_, value)| **value > 0) {
            // One agent among thousands still gets a visible line.
            let height = (*value as f64 / scale[column] as f64).max(0.04);
            outline += &format!("M{column} {:.2}h1v-{height:.2}h-1z", bottoms[column]);
            bottoms[column] -= height;
        }
        paths += &format!("<path class={class} d='{outline}'/>");
    }
    paths
}

/// Escapes the content of an element. No name is ever put into an attribute.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
