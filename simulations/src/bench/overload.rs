//! The suite `overload`: kube-apiservers with a CPU quota each, under lists at a fixed rate.
//!
//! Each balancer has a cluster of its own, because its clients would overload the apiservers for
//! all. The cost of a list drifts with the machine, by more than these faults leave as a margin. So
//! the clusters run at the same time, with the same quotas.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::procfs;
use lab::quota::Quota;
use lab::starvation::Starvation;
use lab::stats::quantile;
use lab::time::{millis, secs};
use lab::workload::{Events, Size, Workload};
use tokio::time::Instant;

use super::Options;
use super::balancer::{Balancer, installed};
use super::deployment::{CONTROL_PLANES, Deployment, Node, real_cluster};
use super::results::Results;
use super::trials::APISERVERS;

const NODES: u8 = 12;
const WORKLOAD: Size = Size {
    leaders: 12,
    listers: 60,
    interval: secs(3),
};
/// Together, these two periods give a balancer 30 s without a fault to compare the apiservers.
const WARM_UP_SECONDS: u64 = 15;
const CALIBRATION_SECONDS: u64 = 20;
const FAULT_SECONDS: u64 = 120;
/// Within this time, each balancer notices an unreachable apiserver, and each client connects.
const PLACEMENT_SECONDS: u64 = 6;
/// A saturated apiserver needs only this part of the measured CPU for the same work, because it no
/// longer sleeps between requests. Without this factor, the backlog at "130%" grew as at 108%.
const COST_WHEN_SATURATED: f64 = 0.8;

struct Trial {
    name: &'static str,
    /// Each apiserver's quota, as a multiple of the CPU that an even share of the workload needs.
    /// [`None`] kills the apiserver.
    quotas: [Option<f64>; 3],
    twist: Option<Twist>,
}

/// What happens besides the quotas.
#[derive(Clone, Copy, PartialEq)]
enum Twist {
    /// One more client begins with the fault, and lists twice as much as an even share.
    HeavyClient,
    /// The clients have connected while only the first apiserver was reachable.
    AllOnOne,
    /// The first apiserver is starved in the second quarter of the fault.
    Starvation,
}

const TRIALS: [Trial; 7] = [
    Trial {
        name: "all apiservers at 90%",
        quotas: [Some(1.0 / 0.9); 3],
        twist: None,
    },
    Trial {
        name: "one weak apiserver at 130%, and two at 90%",
        quotas: [Some(1.0 / 1.3), Some(1.0 / 0.9), Some(1.0 / 0.9)],
        twist: None,
    },
    Trial {
        name: "all at 70%, and one client that alone overloads an apiserver",
        quotas: [Some(1.0 / 0.7); 3],
        twist: Some(Twist::HeavyClient),
    },
    Trial {
        name: "a crash leaves two apiservers at 100%",
        quotas: [None, Some(1.5), Some(1.5)],
        twist: None,
    },
    Trial {
        name: "all clients load one apiserver to 150%, and two idle",
        quotas: [Some(2.0); 3],
        twist: Some(Twist::AllOnOne),
    },
    Trial {
        name: "all at 45%, and the same heavy client",
        quotas: [Some(1.0 / 0.45); 3],
        twist: Some(Twist::HeavyClient),
    },
    Trial {
        name: "all at 80%, and one starves suddenly",
        quotas: [Some(1.0 / 0.8); 3],
        twist: Some(Twist::Starvation),
    },
];

/// Runs one round.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
) -> Result<()> {
    let mut clusters = Vec::new();
    let selected = TRIALS.iter().filter(|trial| options.begins(trial.name));
    for (position, trial) in selected
        .take(options.full_or_smoke(usize::MAX, 1))
        .enumerate()
    {
        while clusters.len() < balancers.len() {
            clusters.push(Cluster::prepare(ClusterConfig {
                kube_apiserver: Some(installed("kube-apiserver")?),
                ..real_cluster(&balancers[0], kubernetes)
            })?);
        }
        let mut columns = Vec::new();
        for (balancer, cluster) in balancers.iter().zip(&mut clusters) {
            cluster.start_servers().await?;
            Workload::prepare(cluster).await?;
            let nodes = 0..options.full_or_smoke(NODES, CONTROL_PLANES);
            columns.push(Column {
                deployment: Deployment::start(balancer, cluster, position, nodes, &[]).await?,
                cluster,
                options,
                kubernetes,
                trial,
            });
        }
        measure(&mut columns, results).await?;
    }
    Ok(())
}

async fn measure(columns: &mut [Column<'_>], results: &mut Results) -> Result<()> {
    let mut workloads = try_join_all(columns.iter_mut().map(Column::start_clients)).await?;
    let shares = try_join_all(columns.iter_mut().map(Column::calibrate)).await?;
    let share = shares.iter().sum::<f64>() / shares.len() as f64;
    let mut places = Vec::new();
    for workload in &mut workloads {
        let before = workload.take_events()?;
        ensure!(
            before.lost_leases == 0,
            "leases were lost before the fault: is the machine starved?"
        );
        places.push(before.places);
    }

    let (began, cpu) = (Instant::now(), procfs::machine_cpu()?);
    let faults = columns.iter_mut().zip(&mut workloads);
    let faults = faults.map(|(column, workload)| column.play_fault(workload, share));
    let events = try_join_all(faults).await?;
    results.note_busy(began, cpu)?;

    for (index, column) in columns.iter_mut().enumerate() {
        let mut figures = figures(&events[index]);
        figures.push(("CPU of an even share, cores", share));
        figures.push(("this column's own share, cores", shares[index]));
        let names = [
            "clients at the start: first apiserver",
            "clients at the start: second apiserver",
            "clients at the start: third apiserver",
        ];
        for (name, addr) in names.into_iter().zip(column.cluster.apiserver_addrs()) {
            let placed = places[index].values().filter(|ip| **ip == addr.ip());
            figures.push((name, placed.count() as f64));
        }
        results.add(column.trial.name, column.deployment.balancer, figures);
        // A new load balancer remembers no failed health checks.
        column.cluster.process(Target::LoadBalancer)?.kill();
    }
    Ok(())
}

/// One balancer in one trial.
struct Column<'t> {
    deployment: Deployment<'t>,
    cluster: &'t mut Cluster,
    options: &'t Options,
    kubernetes: &'t Path,
    trial: &'t Trial,
}

impl Column<'_> {
    async fn start_clients(&mut self) -> Result<Workload> {
        let (away, placement) = match self.trial.twist {
            Some(Twist::AllOnOne) => (&APISERVERS[1..], PLACEMENT_SECONDS),
            _ => (&[][..], 0),
        };
        for target in away {
            self.cluster.begin(*target, Fault::Unreachable)?;
        }
        self.deployment.wait(placement).await;
        let workload = self.start("steady", &self.deployment.nodes, WORKLOAD);
        let workload = workload.await?;
        self.deployment.wait(placement).await;
        for target in away {
            self.cluster.end(*target, Fault::Unreachable)?;
        }
        self.wait(WARM_UP_SECONDS).await;
        Ok(workload)
    }

    /// Returns the cores that an even share of the workload needs.
    async fn calibrate(&mut self) -> Result<f64> {
        let (began, cpu) = (Instant::now(), self.apiserver_cpu()?);
        self.wait(CALIBRATION_SECONDS).await;
        let used = self.apiserver_cpu()?.saturating_sub(cpu);
        let cores = used.div_duration_f64(began.elapsed());
        Ok(COST_WHEN_SATURATED * cores / APISERVERS.len() as f64)
    }

    async fn play_fault(&mut self, workload: &mut Workload, share: f64) -> Result<Events> {
        let end = Instant::now() + secs(self.options.full_or_smoke(FAULT_SECONDS, 4));
        let mut quotas = Vec::new();
        for (target, quota) in APISERVERS.iter().zip(self.trial.quotas) {
            match quota {
                Some(quota) => {
                    quotas.push(Quota::start(self.cluster.process(*target)?, quota * share)?);
                }
                None => self.cluster.begin(*target, Fault::Killed)?,
            }
        }
        let mut heavy_client = None;
        if self.trial.twist == Some(Twist::HeavyClient) {
            let as_many_as = 2.0 * WORKLOAD.listers as f64 / APISERVERS.len() as f64;
            let size = Size {
                leaders: 0,
                listers: 1,
                interval: WORKLOAD.interval.div_f64(as_many_as),
            };
            let nodes = &self.deployment.nodes;
            heavy_client = Some(self.start("heavy", &nodes[nodes.len() - 1..], size).await?);
        }
        if self.trial.twist == Some(Twist::Starvation) {
            self.wait(FAULT_SECONDS / 4).await;
            let process = self.cluster.process(APISERVERS[0])?;
            let starvation = Starvation::start(process, millis(20), millis(400))?;
            self.wait(FAULT_SECONDS / 4).await;
            drop(starvation);
        }
        while Instant::now() < end {
            self.deployment.wait(1).await;
        }
        let events = workload.take_events()?;
        drop(heavy_client);
        self.cluster.check_running()?;
        let running = self.deployment.check_running();
        running.context(self.deployment.balancer.name.clone())?;
        Ok(events)
    }

    async fn start(&self, name: &str, nodes: &[Node], size: Size) -> Result<Workload> {
        let clients: Vec<_> = nodes.iter().map(|node| &node.client).collect();
        let started = Workload::start(self.cluster, self.kubernetes, name, &clients, size).await;
        started.context(self.deployment.balancer.name.clone())
    }

    async fn wait(&self, seconds: u64) {
        let seconds = self.options.full_or_smoke(seconds, 1);
        self.deployment.wait(seconds).await;
    }

    fn apiserver_cpu(&mut self) -> Result<Duration> {
        let cpu = |target: &Target| procfs::cpu(self.cluster.process(*target)?.pid());
        APISERVERS.iter().map(cpu).sum()
    }
}

fn figures(events: &Events) -> Vec<(&'static str, f64)> {
    vec![
        (
            "seconds without a lease",
            events.seconds_without_lease as f64,
        ),
        ("leases lost", events.lost_leases as f64),
        ("lists", events.lists as f64),
        ("failed lists", events.failed_lists as f64),
        ("dials", events.dials as f64),
        (
            "slowest apiserver's median ping, s",
            highest_median(&events.pings),
        ),
        (
            "slowest apiserver's median renewal, s",
            highest_median(&events.renewals),
        ),
    ]
}

fn highest_median(samples: &BTreeMap<IpAddr, Vec<f64>>) -> f64 {
    let median = |times: &Vec<f64>| {
        let mut sorted = times.clone();
        sorted.sort_by(f64::total_cmp);
        quantile(&sorted, 0.5)
    };
    samples.values().filter_map(median).fold(0.0, f64::max)
}
