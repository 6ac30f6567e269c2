//! The suite `burst`: an apiserver hangs, and its clients with many watches dial once for each
//! watch, while the other apiservers have little CPU.
//!
//! The balancers run one after the other, because the handshakes of one would delay all. The cost of
//! a connection depends on the machine, so the quotas follow from a measurement of that cost.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::kubernetes::keep_changing_widget;
use lab::leaders::{Leaders, Placement};
use lab::procfs;
use lab::quota::Quota;
use lab::time::{TIMEOUT, secs};
use tokio::time::{Instant, sleep};

use super::Options;
use super::balancer::{Balancer, installed};
use super::deployment::{CONTROL_PLANES, Deployment, real_cluster};
use super::results::Results;
use super::trials::APISERVERS;

const WORKERS: u8 = 6;
/// The nodes that have a pod.
const WITH_POD: &[usize] = &[3, 4, 5, 6];
/// The watches of each worker's big client.
const WATCHES: usize = 90;
const RENEWAL_PERIOD: Duration = secs(2);
const SAMPLE_CONNECTIONS: u32 = 500;
const WARM_UP_SECONDS: u64 = 5;
const FAULT_SECONDS: u64 = 20;

/// The quotas of the remaining apiservers together are enough for so many new connections a second.
const RATES: [u16; 6] = [130, 100, 80, 60, 45, 30];

struct Trial {
    name: String,
    connections_per_second: f64,
}

/// Runs one round.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
) -> Result<()> {
    let trials = RATES.into_iter().map(|rate| Trial {
        name: format!("the other apiservers have CPU for {rate} new connections a second"),
        connections_per_second: rate.into(),
    });
    let selected = trials.filter(|trial| options.begins(&trial.name));
    for trial in selected.take(options.full_or_smoke(usize::MAX, 1)) {
        for balancer in balancers {
            let mut cluster = Cluster::prepare(ClusterConfig {
                kube_apiserver: Some(installed("kube-apiserver")?),
                ..real_cluster(&balancers[0], kubernetes)
            })?;
            cluster.start_servers().await?;
            // This defines the widgets.
            drop(keep_changing_widget(&cluster, &cluster.apiserver_addrs(), secs(1)).await?);
            let cost = cost_of_a_connection(&mut cluster).await?;
            let nodes = 0..CONTROL_PLANES + options.full_or_smoke(WORKERS, 1);
            let mut deployment = Deployment::start(balancer, &cluster, 0, nodes, WITH_POD).await?;
            let measured = trial.measure(
                options,
                &mut cluster,
                &deployment,
                kubernetes,
                cost,
                results,
            );
            measured.await.context(balancer.name.clone())?;
            let figure = ("CPU of a new connection, s", cost.as_secs_f64());
            results.add(&trial.name, balancer, [figure]);
            deployment.check_running()?;
        }
    }
    Ok(())
}

/// An apiserver's CPU time for a handshake with a trivial request.
async fn cost_of_a_connection(cluster: &mut Cluster) -> Result<Duration> {
    let client = cluster.client(APISERVERS[0], "/livez/ping")?;
    let pid = cluster.process(APISERVERS[0])?.pid();
    let before = procfs::cpu(pid)?;
    for _ in 0..SAMPLE_CONNECTIONS {
        client.get(TIMEOUT).await?;
    }
    Ok(procfs::cpu(pid)?.saturating_sub(before) / SAMPLE_CONNECTIONS)
}

impl Trial {
    async fn measure(
        &self,
        options: &Options,
        cluster: &mut Cluster,
        deployment: &Deployment<'_>,
        kubernetes: &Path,
        cost: Duration,
        results: &mut Results,
    ) -> Result<()> {
        let workers = &deployment.nodes[CONTROL_PLANES.into()..];
        let on_nodes: Vec<_> = workers.iter().map(|node| &node.client).collect();
        let in_pods: Vec<_> = workers.iter().flat_map(|node| &node.pod_client).collect();
        // In one process, each big client would notice its reset only after the others' handshakes.
        let big = on_nodes
            .chunks(1)
            .map(|client| ("big clients lost", client, 1, WATCHES));
        let plans = big.chain([
            ("leaders on nodes lost", &on_nodes[..], 2, 1),
            ("leaders in pods lost", &in_pods[..], 2, 1),
        ]);
        let starts = plans.zip(0..).map(async |(plan, number)| {
            let (figure, clients, leaders, watches) = plan;
            // This spreads the big clients' renewals evenly.
            sleep(RENEWAL_PERIOD * number / u32::from(WORKERS)).await;
            let (name, placement) = (
                format!("group-{number}"),
                Placement::OnFirst { leaders, watches },
            );
            let group = Leaders::start(cluster, kubernetes, &name, clients, placement).await?;
            anyhow::Ok((figure, group))
        });
        let mut groups = try_join_all(starts).await?;
        let remaining = &APISERVERS[1..];
        let cores = self.connections_per_second * cost.as_secs_f64() / remaining.len() as f64;
        let (mut quotas, mut pids) = (Vec::new(), Vec::new());
        for target in remaining {
            quotas.push(Quota::start(cluster.process(*target)?, cores)?);
            pids.push(cluster.process(*target)?.pid());
        }
        let used = || {
            pids.iter()
                .map(|pid| procfs::cpu(*pid))
                .sum::<Result<Duration>>()
        };
        let (warm_up, used_at_first) = (Instant::now(), used()?);
        deployment
            .wait(options.full_or_smoke(WARM_UP_SECONDS, 1))
            .await;
        // The fault begins at a random point between two renewals.
        sleep(RENEWAL_PERIOD.mul_f64(rand::random())).await;
        for (_, group) in &mut groups {
            let lost = group.incidents()?.lost_leases;
            ensure!(
                lost == 0,
                "{lost} leases were lost before the fault: is the machine starved?"
            );
        }

        let (began, cpu) = (Instant::now(), procfs::machine_cpu()?);
        let used_before = used()?;
        let load = (used_before - used_at_first).div_duration_f64(began - warm_up);
        cluster.begin(Target::Apiserver(0), Fault::Suspended)?;
        deployment
            .wait(options.full_or_smoke(FAULT_SECONDS, 2))
            .await;
        results.note_busy(began, cpu)?;
        let extra = (used()? - used_before).as_secs_f64() - load * began.elapsed().as_secs_f64();

        let (mut figures, mut longest_gap, mut relists) = (BTreeMap::new(), 0.0, 0);
        for (figure, group) in &mut groups {
            let incidents = group.incidents()?;
            *figures.entry(*figure).or_default() += incidents.lost_leases as f64;
            longest_gap = incidents.longest_renewal_gap.max(longest_gap);
            relists += incidents.relists;
        }
        figures.extend([
            ("informers that listed again", relists as f64),
            (
                "spare before the fault, cores",
                cores * pids.len() as f64 - load,
            ),
            ("extra CPU during the fault, s", extra),
        ]);
        if longest_gap > 0.0 {
            figures.insert(
                "longest time without a renewal of a kept lease, s",
                longest_gap,
            );
        }
        results.add(&self.name, deployment.balancer, figures);
        cluster.check_running()
    }
}
