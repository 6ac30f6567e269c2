//! The suite `overload`: kube-apiservers with a CPU quota each, under lists at a fixed rate.
//!
//! The balancers run one after the other, because clients of one would overload the apiservers for
//! all. The cost of a list drifts with the machine, so each round sets the quotas of all
//! balancers from the CPU that the apiservers have used just before the first one's fault.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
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
use super::deployment::{CONTROL_PLANES, Deployment, real_cluster};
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
    let selected = TRIALS.iter().filter(|trial| options.begins(trial.name));
    for trial in selected.take(options.full_or_smoke(usize::MAX, 1)) {
        let mut cluster = Cluster::prepare(ClusterConfig {
            kube_apiserver: Some(installed("kube-apiserver")?),
            ..real_cluster(&balancers[0], kubernetes)
        })?;
        // Rotate the order, so that no balancer always gets the freshly started apiservers.
        let mut order: Vec<_> = balancers.iter().enumerate().collect();
        order.rotate_left(usize::from(results.rounds) % balancers.len());
        let mut share = None;
        for (position, balancer) in order {
            cluster.start_servers().await?;
            Workload::prepare(&cluster).await?;
            let nodes = 0..options.full_or_smoke(NODES, CONTROL_PLANES);
            let mut deployment =
                Deployment::start(balancer, &cluster, position, nodes, &[]).await?;
            let measured = measure(
                options,
                &mut cluster,
                &deployment,
                kubernetes,
                trial,
                &mut share,
                results,
            );
            measured.await.context(balancer.name.clone())?;
            deployment.check_running()?;
            // A new load balancer remembers no failed health checks.
            cluster.process(Target::LoadBalancer)?.kill();
        }
    }
    Ok(())
}

/// `share` is the CPU that an even share of the workload needs, if this round has measured it.
async fn measure(
    options: &Options,
    cluster: &mut Cluster,
    deployment: &Deployment<'_>,
    kubernetes: &Path,
    trial: &Trial,
    share: &mut Option<f64>,
    results: &mut Results,
) -> Result<()> {
    let clients: Vec<_> = deployment.nodes.iter().map(|node| &node.client).collect();
    let away = match trial.twist {
        Some(Twist::AllOnOne) => &APISERVERS[1..],
        _ => &[],
    };
    let placement = if away.is_empty() {
        0
    } else {
        PLACEMENT_SECONDS
    };
    for target in away {
        cluster.begin(*target, Fault::Unreachable)?;
    }
    deployment.wait(placement).await;
    let mut workload = Workload::start(cluster, kubernetes, "steady", &clients, WORKLOAD).await?;
    deployment.wait(placement).await;
    for target in away {
        cluster.end(*target, Fault::Unreachable)?;
    }
    deployment
        .wait(options.full_or_smoke(WARM_UP_SECONDS, 1))
        .await;
    let (began, cpu) = (Instant::now(), apiserver_cpu(cluster)?);
    deployment
        .wait(options.full_or_smoke(CALIBRATION_SECONDS, 1))
        .await;
    let used = apiserver_cpu(cluster)?.saturating_sub(cpu);
    let cores = used.div_duration_f64(began.elapsed());
    let share = *share.get_or_insert(COST_WHEN_SATURATED * cores / APISERVERS.len() as f64);
    let before = workload.take_events()?;
    ensure!(
        before.lost_leases == 0,
        "leases were lost before the fault: is the machine starved?"
    );

    let (began, cpu) = (Instant::now(), procfs::machine_cpu()?);
    let mut quotas = Vec::new();
    for (target, quota) in APISERVERS.iter().zip(trial.quotas) {
        match quota {
            Some(quota) => quotas.push(Quota::start(cluster.process(*target)?, quota * share)?),
            None => cluster.begin(*target, Fault::Killed)?,
        }
    }
    let mut heavy_client = None;
    if trial.twist == Some(Twist::HeavyClient) {
        let as_many_as = 2.0 * WORKLOAD.listers as f64 / APISERVERS.len() as f64;
        let size = Size {
            leaders: 0,
            listers: 1,
            interval: WORKLOAD.interval.div_f64(as_many_as),
        };
        let worker = &clients[clients.len() - 1..];
        heavy_client = Some(Workload::start(cluster, kubernetes, "heavy", worker, size).await?);
    }
    let quarter = options.full_or_smoke(FAULT_SECONDS / 4, 1);
    deployment.wait(quarter).await;
    let mut starvation = None;
    if trial.twist == Some(Twist::Starvation) {
        let process = cluster.process(APISERVERS[0])?;
        starvation = Some(Starvation::start(process, millis(20), millis(400))?);
    }
    deployment.wait(quarter).await;
    drop(starvation);
    deployment.wait(2 * quarter).await;
    let events = workload.take_events()?;
    results.note_busy(began, cpu)?;
    drop(heavy_client);
    cluster.check_running()?;

    let mut figures = figures(&events);
    figures.push(("CPU of an even share, cores", share));
    let names = [
        "clients at the start: first apiserver",
        "clients at the start: second apiserver",
        "clients at the start: third apiserver",
    ];
    for (name, addr) in names.into_iter().zip(cluster.apiserver_addrs()) {
        let placed = before.places.values().filter(|ip| **ip == addr.ip());
        figures.push((name, placed.count() as f64));
    }
    results.add(trial.name, deployment.balancer, figures);
    Ok(())
}

fn apiserver_cpu(cluster: &mut Cluster) -> Result<Duration> {
    let cpu = |target: &Target| procfs::cpu(cluster.process(*target)?.pid());
    APISERVERS.iter().map(cpu).sum()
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
