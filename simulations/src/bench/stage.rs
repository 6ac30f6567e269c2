//! Applies the faults of a trial to the servers, the network and the balancers.

use std::any::Any;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use lab::cluster::Cluster;
use lab::fault::Fault::{EtcdLost, Killed};
use lab::fault::Target;
use lab::kubernetes::WIDGETS;
use lab::load::{LoadGenerator, LoadOptions};
use lab::network::PacketFilter;
use lab::process::{self, Process};
use lab::request_log::RequestLog;
use lab::starvation::Starvation;
use lab::time::{TIMEOUT, millis, secs};
use rustix::process::Signal;
use tokio::time::{Instant, sleep_until};

use super::deployment::Deployment;
use super::trials::{Fault, Trial};

pub(super) struct Stage<'s, 'b> {
    pub(super) cluster: &'s mut Cluster,
    pub(super) deployments: Vec<Deployment<'b>>,
}

/// Keeps a fault in effect until it is dropped.
type Guard = Box<dyn Any>;

impl Stage<'_, '_> {
    /// Begins and ends the trial's faults on schedule, for `seconds` seconds. To end the faults
    /// that are still active then, drop the returned guards and call [`Stage::repair`].
    pub(super) async fn play(&mut self, trial: &Trial, seconds: u64) -> Result<Vec<Option<Guard>>> {
        let began = Instant::now();
        let mut guards: Vec<_> = trial.episodes.iter().map(|_| None).collect();
        for second in 0..=seconds {
            sleep_until(began + secs(second)).await;
            for (episode, guard) in trial.episodes.iter().zip(&mut guards) {
                if episode.begin == second {
                    *guard = Some(self.begin(episode.fault).await?);
                } else if episode.end == Some(second) {
                    *guard = None;
                    self.end(episode.fault)?;
                }
            }
        }
        Ok(guards)
    }

    async fn begin(&mut self, fault: Fault) -> Result<Guard> {
        let (cluster, deployments) = (&mut *self.cluster, self.deployments.iter_mut());
        let lose = |percent: u8| format!("numgen random mod 100 >= {} drop", 100 - percent);
        let mut filters = Vec::new();
        match fault {
            Fault::Server(fault, targets) => {
                for target in targets {
                    cluster.begin(*target, fault)?;
                }
                if fault == Killed && targets.contains(&Target::LoadBalancer) {
                    deployments
                        .flat_map(|deployment| &mut deployment.central)
                        .for_each(Process::kill);
                }
            }
            Fault::Starved {
                apiserver,
                slice_ms,
                period_ms,
                connections_per_second,
            } => {
                let target = Target::Apiserver(apiserver);
                // The timeout bounds the number of open connections.
                let options = LoadOptions {
                    interval: secs(1) / connections_per_second,
                    timeout: secs(10),
                    retries: false,
                };
                let client = cluster.client(target, WIDGETS)?;
                let load = LoadGenerator::start(client, options, RequestLog::default());
                let process = cluster.process(target)?;
                let starvation = Starvation::start(process, millis(slice_ms), millis(period_ms))?;
                return Ok(Box::new((load, starvation)));
            }
            Fault::SlowDisk(ms) => {
                let member = cluster.process(Target::Etcd(0))?.pid();
                let mut strace = process::command("strace");
                strace.args([
                    "--follow-forks",
                    "--output=/dev/null",
                    "--trace=fsync,fdatasync",
                ]);
                strace.arg(format!("--inject=fsync,fdatasync:delay_enter={ms}ms"));
                strace.arg(format!("--attach={member}"));
                let mut strace = Process::start("strace", cluster.lab.dir(), strace)?;
                // A trial whose fault has not begun would look like a success.
                let is_attached = async || {
                    let status = std::fs::read_to_string(format!("/proc/{member}/status"))?;
                    ensure!(
                        !status.contains("TracerPid:\t0\n"),
                        "strace has not attached"
                    );
                    Ok(())
                };
                strace.wait_until(TIMEOUT, is_attached).await?;
                return Ok(Box::new(strace));
            }
            Fault::LossyApiserver(percent) => {
                let (ip, lose) = (cluster.addr(Target::Apiserver(0)).ip(), lose(percent));
                // On loopback, the address can be both source and destination. The second rule
                // excludes such packets, so that they do not run the risk of loss twice.
                let rules = format!("ip daddr {ip} {lose}; ip daddr != {ip} ip saddr {ip} {lose}");
                filters.push(PacketFilter::start(None, &rules)?);
                for node in deployments.flat_map(|deployment| &deployment.nodes) {
                    filters.push(PacketFilter::start(Some(node.namespace()), &rules)?);
                }
            }
            Fault::LossyLinks(nodes, percent) => {
                let (mut sent, lose) = (Vec::new(), lose(percent));
                for deployment in deployments {
                    for node in nodes.iter().map(|index| &deployment.nodes[*index]) {
                        let received = format!("iifname eth0 {lose}");
                        filters.push(PacketFilter::start(Some(node.namespace()), &received)?);
                        sent.push(format!("ip saddr {} {lose}", node.ip));
                    }
                }
                filters.push(PacketFilter::start(None, &sent.join(";"))?);
            }
            Fault::Blocked(packets) => {
                filters.push(PacketFilter::start(
                    None,
                    &format!("iifname != lo {packets} drop"),
                )?);
            }
            Fault::BalancerTerminated(node) => {
                deployments
                    .flat_map(|deployment| &mut deployment.nodes[node].process)
                    .try_for_each(Process::terminate)?;
            }
            Fault::BalancersRestarted => {
                // Restart all kinds of balancers concurrently, so that a slow one does not delay
                // the others.
                try_join_all(deployments.map(Deployment::restart)).await?;
            }
            Fault::BalancersFrozen => self.signal_balancers(Signal::STOP)?,
            Fault::BalancersKilled => {
                // `kill` waits for each process to exit. Send SIGSTOP to all balancers first, so
                // that they fail at the same moment.
                self.signal_balancers(Signal::STOP)?;
                let nodes = self
                    .deployments
                    .iter_mut()
                    .flat_map(|deployment| &mut deployment.nodes);
                nodes
                    .flat_map(|node| &mut node.process)
                    .for_each(Process::kill);
            }
        }
        Ok(Box::new(filters))
    }

    fn end(&mut self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Server(fault, targets) => {
                for target in targets {
                    self.cluster.end(*target, fault)?;
                }
            }
            Fault::BalancersFrozen => self.signal_balancers(Signal::CONT)?,
            Fault::BalancersKilled => {
                for index in 0..self.deployments[0].nodes.len() {
                    for deployment in &mut self.deployments {
                        deployment.spawn(index)?;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn signal_balancers(&mut self, signal: Signal) -> Result<()> {
        self.deployments
            .iter_mut()
            .try_for_each(|deployment| deployment.signal(signal))
    }

    /// Ends the faults that still last, and clears what the servers remember of the trial. Does not
    /// wait until the servers are ready again.
    pub(super) fn repair(mut self, trial: &Trial) -> Result<()> {
        for episode in &trial.episodes {
            if episode.end.is_none() {
                self.end(episode.fault)?;
            }
            if let Fault::Server(EtcdLost, targets) = episode.fault {
                // Restart these apiservers. Their etcd clients have backed off during the fault,
                // and would take long to reconnect.
                targets
                    .iter()
                    .try_for_each(|target| self.cluster.spawn(*target))?;
            }
        }
        // Kill the load balancer, so that the next trial starts a new one that remembers no failed
        // health checks.
        self.cluster.process(Target::LoadBalancer)?.kill();
        Ok(())
    }
}
