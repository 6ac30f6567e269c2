//! What a scenario expects of its run besides the invariants.
//!
//! Each method checks one requirement and records violations, so that a scenario reads as a list of
//! requirements. Methods with `_of` check only the clients of some nodes. All times are in ms since
//! the start of the run.

use std::cell::RefCell;
use std::ops::{Deref, Range, RangeFrom, RangeFull, RangeInclusive};

pub(crate) use super::queries::{Endpoints, Machines};
use crate::sim::model::log::ClientConn;
use crate::sim::model::state::{MachineId, Ms};
use crate::sim::plan::Fault;
use crate::sim::play::run::RunResult;

mod connections;
mod endpoints;

/// A new connection counts as not delayed if its wait exceeds the usual wait by at most this.
pub(crate) const NO_DELAY: Ms = 50;
/// The usual wait is measured in this time before a fault.
const USUAL: Ms = 10_000;
/// Maximum number of recorded violations.
const MAX_FAILURES: usize = 20;

/// A run, and what was not as expected in it.
pub(crate) struct Expectations<'a> {
    result: &'a RunResult,
    pub(crate) failures: RefCell<Vec<String>>,
    /// Figures that only this scenario has. A name ends in the figure's unit.
    pub(crate) figures: RefCell<Vec<(&'static str, f64)>>,
}

impl Deref for Expectations<'_> {
    type Target = RunResult;

    fn deref(&self) -> &RunResult {
        self.result
    }
}

/// A step of the plan, with its times and the machines that it affected.
#[derive(Clone, Debug)]
pub(crate) struct PlayedStep {
    pub(crate) from: Ms,
    /// The end of the run if the step is permanent.
    pub(crate) to: Ms,
    pub(crate) machines: Machines,
    /// The endpoints on these machines just before the step.
    pub(crate) endpoints: Endpoints,
}

/// A time span that excludes its end. `from..` lasts until the end of the run.
#[derive(Clone, Copy)]
pub(crate) struct Period {
    from: Ms,
    to: Ms,
}

impl Period {
    fn contains(self, at: Ms) -> bool {
        (self.from..self.to).contains(&at)
    }
}

impl From<Range<Ms>> for Period {
    fn from(range: Range<Ms>) -> Period {
        Period {
            from: range.start,
            to: range.end,
        }
    }
}

impl From<RangeInclusive<Ms>> for Period {
    fn from(range: RangeInclusive<Ms>) -> Period {
        Period {
            from: *range.start(),
            to: range.end() + 1,
        }
    }
}

impl From<RangeFrom<Ms>> for Period {
    fn from(range: RangeFrom<Ms>) -> Period {
        Period {
            from: range.start,
            to: Ms::MAX,
        }
    }
}

impl From<RangeFull> for Period {
    fn from(_: RangeFull) -> Period {
        Period {
            from: 0,
            to: Ms::MAX,
        }
    }
}

impl<'a> Expectations<'a> {
    pub(crate) fn of(result: &'a RunResult) -> Expectations<'a> {
        Expectations {
            result,
            failures: RefCell::default(),
            figures: RefCell::default(),
        }
    }

    /// Adds a figure to the output of the run, and checks its upper limit if it has one.
    pub(crate) fn figure(&self, name: &'static str, value: f64, max: impl Into<Option<f64>>) {
        self.figures.borrow_mut().push((name, value));
        if let Some(max) = max.into().filter(|max| value > *max) {
            self.fail(format!("{name} is {value:.1}, more than {max:.1}"));
        }
    }

    pub(crate) fn fail(&self, failure: String) {
        let mut failures = self.failures.borrow_mut();
        if failures.len() < MAX_FAILURES {
            failures.push(failure);
        }
    }

    pub(crate) fn fault(&self, index: usize) -> Option<&'a Fault> {
        self.result.plan.steps.get(index).map(|step| &step.what)
    }

    /// The step with this index. A plan from a file may have fewer: then the step begins at the end
    /// of the run.
    pub(crate) fn step(&self, index: usize) -> PlayedStep {
        let Some(step) = self.plan.steps.get(index) else {
            return PlayedStep {
                from: self.ended,
                to: self.ended,
                machines: Machines::new(),
                endpoints: Endpoints::new(),
            };
        };
        let to = step
            .lasts
            .map_or(self.ended, |lasts| step.at + lasts)
            .min(self.ended);
        let machines = match concerned(&step.what) {
            Some(names) => self.machines(names),
            None => Machines::from([self.load_balancer_machine()]),
        };
        let endpoints = self.endpoints(&machines, step.at.saturating_sub(1));
        PlayedStep {
            from: step.at,
            to,
            machines,
            endpoints,
        }
    }

    pub(crate) fn last(&self) -> PlayedStep {
        self.step(self.plan.steps.len().saturating_sub(1))
    }

    fn load_balancer_machine(&self) -> MachineId {
        self.names.len()
    }

    pub(crate) fn load_balancer(&self, at: Ms) -> Endpoints {
        self.endpoints(&[self.load_balancer_machine()].into(), at)
    }

    fn name(&self, machine: MachineId) -> &'a str {
        self.result
            .names
            .get(machine)
            .map_or("the load balancer", String::as_str)
    }

    /// Cuts the period off at the end of the run, when the agents begin to stop.
    fn in_run(&self, period: impl Into<Period>) -> Period {
        let Period { from, to } = period.into();
        Period {
            from,
            to: to.min(self.ended),
        }
    }

    /// Connections through prismesh, with the time of their ClientHello.
    fn connections(
        &self,
        of: &Machines,
        period: Period,
    ) -> impl Iterator<Item = (Ms, &'a ClientConn)> {
        let proxied = self
            .result
            .proxied()
            .filter(move |client| of.contains(&client.node));
        proxied
            .filter_map(|client| Some((client.hello?, client)))
            .filter(move |(hello, _)| period.contains(*hello))
    }
}

/// The nodes that a fault affects; [`None`] if it affects the load balancer or the whole cluster.
fn concerned(fault: &Fault) -> Option<&[String]> {
    match fault {
        Fault::Apiserver { of, .. }
        | Fault::Drain { of }
        | Fault::AdminDrain { of, .. }
        | Fault::GracefulStop { of, .. }
        | Fault::Flap { of, .. }
        | Fault::Expired { of }
        | Fault::LaterBuild { of }
        | Fault::Impostor { of, .. }
        | Fault::Family { of, .. }
        | Fault::Machine { of }
        | Fault::Stall { of }
        | Fault::AgentKilled { of }
        | Fault::AgentRestart { of }
        | Fault::AgentHandover { of }
        | Fault::Join { of }
        | Fault::Leave { of }
        | Fault::Readdress { of }
        | Fault::Loss { of, .. }
        | Fault::Latency { of, .. }
        | Fault::LoseCa { of }
        | Fault::Configure { of, .. } => Some(of),
        Fault::SegmentHole { to, .. } => Some(to),
        Fault::Partition { from, .. } | Fault::Forbid { of: from, .. } => Some(from),
        Fault::Hostile { node, .. } => Some(std::slice::from_ref(node)),
        _ => None,
    }
}
