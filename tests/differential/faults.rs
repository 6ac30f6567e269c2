//! Injects the faults of a trial, and records when they really began and ended.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::exemption::{Outage, OutageKind};
use super::servers::{Server, Servers};
use super::trial::{Fault, FaultKind};
use lab::netns::{Direction, PacketLoss};
use lab::process::Process;

/// How often terminated processes are checked for their exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A terminated process may close its connections this long before it exits.
const SHUTDOWN_TIME: Duration = Duration::from_secs(1);

/// The outages so far. Clones share the record.
#[derive(Clone, Default)]
pub(crate) struct OutageLog(Arc<Mutex<Vec<Outage>>>);

impl OutageLog {
    pub(crate) fn outages(&self) -> Vec<Outage> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn begin(&self, apiserver: usize, kind: OutageKind, from: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Outage { apiserver, kind, from, to: None });
    }

    fn end(&self, apiserver: usize, kind: OutageKind, to: Duration) {
        let mut outages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Only packet losses in different directions can overlap. Which of them ends first does not matter.
        let open = |outage: &&mut Outage| outage.apiserver == apiserver && outage.kind == kind && outage.to.is_none();
        if let Some(outage) = outages.iter_mut().find(open) {
            outage.to = Some(to);
        }
    }
}

/// Injects all faults. Then waits for terminated processes to exit, until `done` is cancelled.
pub(crate) async fn inject(
    faults: &[Fault],
    servers: &mut Servers,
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
    let losses = faults.iter().map(|_| Vec::new()).collect();
    let mut injector = FaultInjector { servers, log, began, losses, terminated: Vec::new() };
    for (at, index, begins) in steps {
        let mut due = pin!(sleep_until(began + at));
        while timeout(POLL_INTERVAL, &mut due).await.is_err() {
            injector.check_terminated()?;
        }
        let fault = &faults[index];
        for apiserver in fault.apiservers.iter().copied() {
            let result = if begins { injector.begin(index, fault, apiserver) } else { injector.end(index, fault, apiserver) };
            result.with_context(|| format!("{fault}"))?;
        }
    }
    while !injector.terminated.is_empty() && timeout(POLL_INTERVAL, done.cancelled()).await.is_err() {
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
    servers: &'a mut Servers,
    log: &'a OutageLog,
    began: Instant,
    /// For each fault, the apiservers whose packets it drops.
    losses: Vec<Vec<(usize, PacketLoss)>>,
    terminated: Vec<Terminated>,
}

impl FaultInjector<'_> {
    fn server(&mut self, index: usize) -> Result<&mut Server> {
        self.servers.all.get_mut(index).context("no such apiserver")
    }

    fn etcd(&mut self) -> Result<&mut Process> {
        self.servers.etcd.as_mut().context("there is no etcd")
    }

    fn check_terminated(&mut self) -> Result<()> {
        let now = self.began.elapsed();
        for terminated in &mut self.terminated {
            let server = self.servers.all.get_mut(terminated.apiserver).context("no such apiserver")?;
            if !terminated.exited && server.process.as_mut().is_none_or(|process| process.exit_status().is_some()) {
                terminated.exited = true;
                self.log.begin(terminated.apiserver, OutageKind::Exited, now.saturating_sub(SHUTDOWN_TIME));
            }
            if terminated.exited && terminated.restart {
                server.start()?;
                self.log.end(terminated.apiserver, OutageKind::Exited, now);
            }
        }
        self.terminated.retain(|terminated| !(terminated.exited && terminated.restart));
        Ok(())
    }

    fn begin(&mut self, index: usize, fault: &Fault, apiserver: usize) -> Result<()> {
        let now = self.began.elapsed();
        match fault.kind {
            FaultKind::PacketLoss(direction) => self.drop_packets(index, apiserver, &[direction])?,
            FaultKind::Unreachable => self.drop_packets(index, apiserver, &[Direction::To, Direction::From])?,
            FaultKind::Suspended => {
                // A process that was terminated may have exited.
                if self.server(apiserver)?.process.as_mut().is_some_and(|process| process.suspend().is_ok()) {
                    self.log.begin(apiserver, OutageKind::Suspended, now);
                }
            }
            FaultKind::Killed => {
                self.log.begin(apiserver, OutageKind::Exited, now);
                self.terminated.retain(|terminated| terminated.apiserver != apiserver);
                self.server(apiserver)?.process.as_mut().context("it is not running")?.kill();
            }
            FaultKind::Terminated => {
                self.server(apiserver)?.terminate();
                self.terminated.push(Terminated { apiserver, exited: false, restart: false });
            }
            FaultKind::SlowReadyz(delay) => {
                self.server(apiserver)?.change(|behaviour| behaviour.readyz_delay_ms = whole_ms(delay))?;
            }
            FaultKind::SlowResponses(delay) => {
                self.server(apiserver)?.change(|behaviour| behaviour.response_delay_ms = whole_ms(delay))?;
            }
            FaultKind::PortClosed => self.server(apiserver)?.change(|behaviour| behaviour.port_closed = true)?,
            FaultKind::NotReading => self.server(apiserver)?.change(|behaviour| behaviour.stop_reading = true)?,
            FaultKind::EtcdSuspended => self.etcd()?.suspend()?,
        }
        Ok(())
    }

    fn drop_packets(&mut self, fault: usize, apiserver: usize, directions: &[Direction]) -> Result<()> {
        let ip = self.server(apiserver)?.addr.ip();
        self.log.begin(apiserver, OutageKind::PacketLoss, self.began.elapsed());
        for direction in directions {
            self.losses[fault].push((apiserver, PacketLoss::start(ip, *direction)?));
        }
        Ok(())
    }

    fn end(&mut self, index: usize, fault: &Fault, apiserver: usize) -> Result<()> {
        match fault.kind {
            FaultKind::PacketLoss(_) | FaultKind::Unreachable => {
                self.losses[index].retain(|(of, _)| *of != apiserver);
                self.log.end(apiserver, OutageKind::PacketLoss, self.began.elapsed());
            }
            FaultKind::Suspended => {
                let _ = self.server(apiserver)?.process.as_mut().map(Process::resume);
                self.log.end(apiserver, OutageKind::Suspended, self.began.elapsed());
            }
            FaultKind::Killed => {
                self.server(apiserver)?.start()?;
                self.log.end(apiserver, OutageKind::Exited, self.began.elapsed());
            }
            FaultKind::Terminated => {
                let terminated = self.terminated.iter_mut().filter(|terminated| terminated.apiserver == apiserver);
                terminated.for_each(|terminated| terminated.restart = true);
            }
            FaultKind::SlowReadyz(_) => self.server(apiserver)?.change(|behaviour| behaviour.readyz_delay_ms = 0)?,
            FaultKind::SlowResponses(_) => self.server(apiserver)?.change(|behaviour| behaviour.response_delay_ms = 0)?,
            FaultKind::PortClosed => self.server(apiserver)?.change(|behaviour| behaviour.port_closed = false)?,
            FaultKind::NotReading => self.server(apiserver)?.change(|behaviour| behaviour.stop_reading = false)?,
            FaultKind::EtcdSuspended => self.etcd()?.resume()?,
        }
        Ok(())
    }
}

fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
