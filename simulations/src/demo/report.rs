//! The results of the demo, as a table and as JSON.

use std::fmt::Write;
use std::time::Duration;

use lab::request_log::{Request, RequestLog};
use lab::time::whole_ms;
use serde::Serialize;
use tokio::time::Instant;

use super::clients::{ClientGroup, Demo};

/// Shorter gaps of a watch are not shown. A line comes every 200 ms.
const MIN_SHOWN_GAP: Duration = Duration::from_millis(500);
/// Width of the table. Narrower terminals get a list instead.
const TABLE_COLUMNS: usize = 74;

/// A fault that was played, with its recovery.
#[derive(Clone, Debug)]
pub(super) struct PhaseTimes {
    pub(super) name: String,
    pub(super) from: Instant,
    pub(super) to: Instant,
}

impl PhaseTimes {
    /// The requests that have ended in this phase.
    fn requests(&self, log: &RequestLog) -> Vec<Request> {
        let mut requests = log.all();
        requests.retain(|request| {
            let ended = request.ended.as_ref();
            ended.is_some_and(|(at, _)| (self.from..self.to).contains(at))
        });
        requests
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    /// No request through prismesh failed.
    pub(super) passed: bool,
    /// Seed that repeats the run.
    pub(super) seed: u64,
    pub(super) nodes: usize,
    /// Whether the API servers were real ones.
    pub(super) kubernetes: bool,
    /// One row for each fault.
    pub(super) phases: Vec<Row>,
    /// All phases together.
    pub(super) total: Row,
}

/// The results of a phase.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) phase: String,
    pub(super) seconds: f64,
    pub(super) prismesh: Cell,
    pub(super) load_balancer: Cell,
}

/// The results of a group of clients in a phase. A request belongs to the phase in which it ended,
/// because a fault also delays the requests that are under way when it begins.
#[derive(Debug, Serialize)]
pub(super) struct Cell {
    /// Number of requests. Each used a new TLS connection.
    pub(super) requests: usize,
    /// Requests that ended with an error.
    pub(super) failed: usize,
    /// Requests that were sent again, as client-go does after a reset.
    pub(super) retried: usize,
    pub(super) slowest_ms: u64,
    /// Longest time without a line on one of the watches.
    pub(super) longest_watch_silence_ms: u64,
}

impl Summary {
    /// Evaluates all phases.
    pub(super) fn new(demo: &Demo, phases: &[PhaseTimes], seed: u64, kubernetes: bool) -> Summary {
        let rows: Vec<Row> = phases.iter().map(|phase| Row::new(demo, phase)).collect();
        let bounds = phases
            .first()
            .zip(phases.last())
            .map(|(first, last)| (first.from, last.to));
        let (from, to) = bounds.unwrap_or((Instant::now(), Instant::now()));
        let mut total = Row::new(
            demo,
            &PhaseTimes {
                name: "total".to_owned(),
                from,
                to,
            },
        );
        // Take the longest gap of the rows. Measured over the whole run, a gap that begins just
        // before a fault would span two rows, and the total would exceed every row.
        let longest = |cell: fn(&Row) -> &Cell| {
            let gaps = rows.iter().map(|row| cell(row).longest_watch_silence_ms);
            gaps.max().unwrap_or_default()
        };
        total.prismesh.longest_watch_silence_ms = longest(|row| &row.prismesh);
        total.load_balancer.longest_watch_silence_ms = longest(|row| &row.load_balancer);
        let passed = total.prismesh.failed == 0 && total.prismesh.requests > 0;
        Summary {
            passed,
            seed,
            nodes: demo.cluster.nodes.len(),
            kubernetes,
            phases: rows,
            total,
        }
    }

    /// A table, or a list for less than 74 columns.
    pub(super) fn table(&self, columns: usize) -> String {
        let rows = || self.phases.iter().chain([&self.total]);
        let mut text = String::new();
        if columns < TABLE_COLUMNS {
            for Row {
                phase,
                prismesh,
                load_balancer,
                ..
            } in rows()
            {
                let _ = writeln!(
                    text,
                    "{phase}\n  prismesh: {}\n  without:  {}",
                    prismesh.sentence(),
                    load_balancer.sentence()
                );
            }
            return text;
        }
        let head = "   failed slowest    gap";
        let _ = writeln!(
            text,
            "{:20} | {:^24} | {:^24}",
            "", "with prismesh", "without prismesh"
        );
        let _ = writeln!(text, "{:20} | {head} | {head}", "fault");
        let _ = writeln!(text, "{0}-+-{1}-+-{1}", "-".repeat(20), "-".repeat(24));
        for Row {
            phase,
            prismesh,
            load_balancer,
            ..
        } in rows()
        {
            let _ = writeln!(
                text,
                "{phase:20} | {} | {}",
                prismesh.columns(),
                load_balancer.columns()
            );
        }
        let _ = writeln!(
            text,
            "\nfailed, slowest: requests, each on a new HTTP/2 connection"
        );
        let _ = writeln!(
            text,
            "gap: the longest wait on an open connection, as measured by a watch"
        );
        text
    }
}

impl Row {
    fn new(demo: &Demo, phase: &PhaseTimes) -> Row {
        Row {
            phase: phase.name.clone(),
            seconds: (phase.to - phase.from).as_secs_f64(),
            prismesh: Cell::new(&demo.prismesh, phase),
            load_balancer: Cell::new(&demo.load_balancer, phase),
        }
    }
}

impl Cell {
    fn new(group: &ClientGroup, phase: &PhaseTimes) -> Cell {
        let requests = phase.requests(&group.log);
        Cell {
            requests: requests.len(),
            failed: requests
                .iter()
                .filter(|request| !request.succeeded())
                .count(),
            retried: requests.iter().filter(|request| request.retried).count(),
            slowest_ms: whole_ms(requests.iter().map(Request::took).max().unwrap_or_default()),
            longest_watch_silence_ms: whole_ms(group.longest_watch_gap(phase.from, phase.to)),
        }
    }

    /// Exactly 24 columns, unless there are more than 9,999 requests.
    fn columns(&self) -> String {
        let failed = format!("{}/{}", self.failed, self.requests);
        format!(
            "{failed:>9} {:>7} {:>6}",
            self.slowest(),
            self.gap().unwrap_or_else(|| "-".to_owned())
        )
    }

    fn sentence(&self) -> String {
        let gap = self
            .gap()
            .map(|gap| format!(", gap {gap}"))
            .unwrap_or_default();
        format!(
            "{}/{} failed, slowest {}{gap}",
            self.failed,
            self.requests,
            self.slowest()
        )
    }

    fn slowest(&self) -> String {
        match self.slowest_ms {
            ms @ ..1_000 => format!("{ms} ms"),
            ms => format!("{:.2} s", Duration::from_millis(ms).as_secs_f64()),
        }
    }

    fn gap(&self) -> Option<String> {
        let gap = Duration::from_millis(self.longest_watch_silence_ms);
        (gap >= MIN_SHOWN_GAP).then(|| format!("{:.1} s", gap.as_secs_f64()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_that_is_under_way_belongs_to_the_fault_that_delays_it() {
        let log = RequestLog::default();
        let request = log.begin();
        tokio::time::advance(Duration::from_millis(10)).await;
        let from = Instant::now();
        tokio::time::advance(Duration::from_secs(7)).await;
        log.end(
            request,
            Ok(lab::client::ApiResponse { server: None }),
            false,
        );
        let hang = PhaseTimes {
            name: "hangs".to_owned(),
            from,
            to: from + Duration::from_secs(8),
        };
        assert_eq!(hang.requests(&log).len(), 1);
    }

    #[test]
    fn the_table_fits_80_columns_and_the_list_fits_60() {
        let cell = || Cell {
            requests: 1560,
            failed: 1560,
            retried: 9,
            slowest_ms: 19_987,
            longest_watch_silence_ms: 10_200,
        };
        let row = |phase: &str| Row {
            phase: phase.to_owned(),
            seconds: 5.0,
            prismesh: cell(),
            load_balancer: cell(),
        };
        let phases = vec![row("load balancer killed")];
        let report = Summary {
            passed: false,
            seed: 1,
            nodes: 6,
            kubernetes: false,
            phases,
            total: row("total"),
        };
        for columns in [80, 60] {
            let table = report.table(columns);
            assert!(table.lines().all(|line| line.len() <= columns), "{table}");
        }
    }
}
