//! Injects the faults of a trial, and records when they really began and ended.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use lab::cluster::Cluster;
use lab::fault::{Fault, Target};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::exemption::{Outage, OutageKind};
use super::trial::PlannedFault;
use super::vip::HOLDER;

/// How often terminated processes are checked for their exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A terminated process may close its connections this long before it exits.
const SHUTDOWN_TIME: Duration = Duration::from_secs(1);

/// The outages so far. Clones share the record.
#[derive(Clone, Default)]
pub(crate) struct OutageLog(Arc<Mutex<Vec<Outage>>>);

impl OutageLog {
    pub(crate) fn outages(&self) -> Vec<Outage> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn begin(&self, apiserver: usize, kind: OutageKind, from: Duration) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(Outage {
                apiserver,
                kind,
                from,
                to: None,
            });
    }

    fn end(&self, apiserver: usize, kind: OutageKind, to: Duration) {
        let mut outages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Only packet losses in different directions can overlap. Which of them ends first does not
        // matter.
        let open = |outage: &&mut Outage| {
            outage.apiserver == apiserver && outage.kind == kind && outage.to.is_none()
        };
        if let Some(outage) = outages.iter_mut().find(open) {
            outage.to = Some(to);
        }
    }
}

/// Injects all faults. Then waits for terminated processes to exit, until `done` is cancelled.
pub(crate) async fn inject(
    faults: &[PlannedFault],
    cluster: &mut Cluster,
    began: Instant,
    log: &OutageLog,
    done: &CancellationToken,
) -> Result<()> {
    let mut steps: Vec<(Duration, usize, bool)> = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        steps.push((fault.start, index, true));
        steps.push((fault.start + fault.duration, index, false));
    }
    steps.sort();
    let mut injector = FaultInjector {
        cluster,
        log,
        began,
        terminated: Vec::new(),
    };
    for (at, index, begins) in steps {
        let mut due = pin!(sleep_until(began + at));
        while timeout(POLL_INTERVAL, &mut due).await.is_err() {
            injector.check_terminated()?;
        }
        let fault = &faults[index];
        let result = if begins {
            injector.begin(fault)
        } else {
            injector.end(fault)
        };
        result.with_context(|| format!("{fault}"))?;
    }
    while !injector.terminated.is_empty() && timeout(POLL_INTERVAL, done.cancelled()).await.is_err()
    {
        injector.check_terminated()?;
    }
    Ok(())
}

/// An apiserver that has received SIGTERM.
struct Terminated {
    apiserver: usize,
    exited: bool,
    /// The fault is over, so the apiserver is started again once it has exited.
    restart: bool,
}

struct FaultInjector<'a> {
    cluster: &'a mut Cluster,
    log: &'a OutageLog,
    began: Instant,
    terminated: Vec<Terminated>,
}

impl FaultInjector<'_> {
    fn check_terminated(&mut self) -> Result<()> {
        let now = self.began.elapsed();
        for terminated in &mut self.terminated {
            let target = Target::Apiserver(terminated.apiserver);
            if !terminated.exited && self.cluster.process(target)?.exit_status().is_some() {
                terminated.exited = true;
                self.log.begin(
                    terminated.apiserver,
                    OutageKind::Exited,
                    now.saturating_sub(SHUTDOWN_TIME),
                );
            }
            if terminated.exited && terminated.restart {
                self.cluster.end(target, Fault::Terminated)?;
                self.log.end(terminated.apiserver, OutageKind::Exited, now);
            }
        }
        self.terminated
            .retain(|terminated| !(terminated.exited && terminated.restart));
        Ok(())
    }

    /// Begins a fault on all its targets, and records the same time for each, as `end` does. With
    /// different times, one apiserver would seem to have answered while the whole network was down.
    fn begin(&mut self, fault: &PlannedFault) -> Result<()> {
        let now = self.began.elapsed();
        if hits_vip(fault) {
            self.cluster.begin(Target::LoadBalancer, fault.kind)?;
        }
        let mut targets = fault.targets.iter();
        targets.try_for_each(|target| self.begin_at(*target, fault.kind, now))
    }

    fn end(&mut self, fault: &PlannedFault) -> Result<()> {
        if hits_vip(fault) {
            self.cluster.end(Target::LoadBalancer, fault.kind)?;
        }
        for target in &fault.targets {
            self.end_at(*target, fault.kind)?;
        }
        let now = self.began.elapsed();
        for target in &fault.targets {
            if let (Target::Apiserver(apiserver), Some(kind)) = (target, outage_kind(fault.kind)) {
                self.log.end(*apiserver, kind, now);
            }
        }
        Ok(())
    }

    fn begin_at(&mut self, target: Target, fault: Fault, now: Duration) -> Result<()> {
        let result = self.cluster.begin(target, fault);
        let Target::Apiserver(apiserver) = target else {
            return result;
        };
        match fault {
            Fault::Terminated => self.terminated.push(Terminated {
                apiserver,
                exited: false,
                restart: false,
            }),
            Fault::Killed => result.map(|()| {
                self.terminated
                    .retain(|terminated| terminated.apiserver != apiserver);
            })?,
            // A process that was terminated before may have exited.
            Fault::Suspended if result.is_err() => return Ok(()),
            _ => result?,
        }
        outage_kind(fault).inspect(|kind| self.log.begin(apiserver, *kind, now));
        Ok(())
    }

    fn end_at(&mut self, target: Target, fault: Fault) -> Result<()> {
        let Target::Apiserver(apiserver) = target else {
            return self.cluster.end(target, fault);
        };
        match fault {
            Fault::Terminated => {
                let terminated = self
                    .terminated
                    .iter_mut()
                    .filter(|terminated| terminated.apiserver == apiserver);
                terminated.for_each(|terminated| terminated.restart = true);
            }
            Fault::Suspended => drop(self.cluster.end(target, fault)),
            _ => self.cluster.end(target, fault)?,
        }
        Ok(())
    }
}

fn hits_vip(fault: &PlannedFault) -> bool {
    fault.drops_packets() && fault.targets.contains(&Target::Apiserver(HOLDER))
}

/// The kind of outage that lasts exactly as long as this fault, if there is one. SIGTERM has none
/// here, because its outage begins only when the process exits.
fn outage_kind(fault: Fault) -> Option<OutageKind> {
    match fault {
        Fault::PacketLoss(_) | Fault::Unreachable => Some(OutageKind::PacketLoss),
        Fault::Suspended => Some(OutageKind::Suspended),
        Fault::Killed => Some(OutageKind::Exited),
        Fault::EtcdLost => Some(OutageKind::WithoutEtcd),
        _ => None,
    }
}
