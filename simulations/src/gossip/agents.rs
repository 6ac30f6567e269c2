//! Measures prismesh in a cluster of the lab, whose first nodes are the core members.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lab::agent::Agent;
use lab::cluster::{Cluster, ClusterConfig, FIRST_APISERVER_HOST, FIRST_NODE_HOST, MAX_NODES};
use lab::fault::{Fault, Target};
use lab::procfs::cpu;
use lab::stats::{mean, quantile};
use lab::status::{Status, admin_page};
use lab::time::{POLL_INTERVAL, wait_until};
use prismesh::internal::gossip::Keyring;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::figures::{CORE_USAGE, Figure, Measurements, Plausibility, WORKER_USAGE};
use super::idle;
use super::light_workers::LightWorkers;
use super::options::Options;

/// Agents that are started at a time. With more, those that already run would answer too late.
const NODES_PER_BATCH: usize = 10;
/// Workers that are polled, besides all core members, to find out when all nodes have received a
/// change.
pub(crate) const NODES_PER_SAMPLE: usize = 20;
/// New nodes that are measured for each kind of seed.
const NEW_NODES: usize = 5;
/// Limit for everything that the measurement waits for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Used where a single node is polled.
const PRECISE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of agents without gossip. An idle agent uses little CPU, so the mean of several is taken.
const AGENTS_WITHOUT_GOSSIP: u8 = 4;
/// The first host of the subnet after those of the cluster's nodes.
const FIRST_FREE_HOST: u8 = FIRST_NODE_HOST + MAX_NODES;
/// Bytes of the IPv4 and UDP headers.
const HEADER_BYTES: u64 = 28;
/// Delay after the metrics were read, so that the CPU time for that is not measured.
const DELAY_AFTER_METRICS: Duration = Duration::from_millis(200);

/// Takes all measurements. After an error, `measurements` has those that were complete.
pub(crate) async fn measure(
    options: &Options,
    measurements: &mut Measurements,
    plausibility: &mut Plausibility,
) -> Result<()> {
    let mut benchmark = Benchmark::start(options).await?;
    let keyring = Keyring::parse(&std::fs::read(&benchmark.reader_keyring)?)?;
    let mut light_workers = LightWorkers::new(options.light_workers, &benchmark.cluster, &keyring)?;
    benchmark.start_light_workers(&mut light_workers).await?;
    sleep(Duration::from_millis(options.settle_ms)).await;
    benchmark
        .idle(options.idle_duration(), measurements, plausibility)
        .await
        .context("while idle")?;
    benchmark
        .new_workers(measurements)
        .await
        .context("new workers")?;
    if options.light_workers > 0 {
        let (took, cpu) = benchmark.start_light_workers(&mut light_workers).await?;
        measurements.extend([(Figure::Restart, millis(took)), (Figure::RestartCpu, cpu)]);
        // A core member would have to list all workers for each poll of its status, which would
        // distort the other times.
        return Ok(());
    }
    benchmark
        .leaving(measurements)
        .await
        .context("a core member leaves")?;
    benchmark
        .crash(measurements)
        .await
        .context("the agent of a core member is killed")?;
    benchmark
        .draining(measurements)
        .await
        .context("an apiserver drains")?;
    benchmark.cluster.check_running()
}

struct Benchmark {
    cluster: Cluster,
    /// Number of core members. They are the first nodes.
    core: usize,
    reader_keyring: PathBuf,
    without_gossip: Vec<Agent>,
    new_workers: u8,
}

impl Benchmark {
    /// Starts all agents, and waits until they know the core members.
    async fn start(options: &Options) -> Result<Benchmark> {
        let (core, workers) = (usize::from(options.core), options.nodes - options.core);
        let mut cluster = Cluster::prepare(ClusterConfig {
            control_planes: options.core,
            workers,
            load_balancer: false,
            ..ClusterConfig::default()
        })?;
        let reader_keyring = cluster.lab.write(
            "keyring.reader",
            Keyring::parse(&std::fs::read(cluster.lab.keyring())?)?
                .reader_text()
                .as_bytes(),
        )?;
        std::fs::set_permissions(&reader_keyring, PermissionsExt::from_mode(0o600))?;
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            node.configure(|agent| agent.without_flag("--seed"));
            if index > 0 {
                node.configure(|agent| agent.seed(FIRST_NODE_HOST));
            }
            if index >= core {
                node.configure(|agent| agent.gossip(&reader_keyring));
            }
        }
        cluster.start_servers().await?;
        let hosts: Vec<u8> = (FIRST_APISERVER_HOST..).take(core).collect();
        let start = |number| {
            cluster
                .lab
                .agent()
                .node(&format!("off-{number}"), FIRST_FREE_HOST + number)
                .endpoints(&hosts)
                .spawn()
        };
        let without_gossip = (0..AGENTS_WITHOUT_GOSSIP)
            .map(start)
            .collect::<Result<_>>()?;
        let mut benchmark = Benchmark {
            cluster,
            core,
            reader_keyring,
            without_gossip,
            new_workers: 0,
        };
        let nodes: Vec<usize> = (0..benchmark.cluster.nodes.len()).collect();
        let (core, workers) = nodes.split_at(core);
        benchmark.start_agents(core).await?;
        for batch in workers.chunks(NODES_PER_BATCH) {
            benchmark.start_agents(batch).await?;
        }
        Ok(benchmark)
    }

    /// Starts the agents of these nodes, and waits until they consider all core members live.
    async fn start_agents(&mut self, nodes: &[usize]) -> Result<()> {
        for index in nodes {
            self.cluster.spawn(Target::Node(*index))?;
        }
        let core = self.core;
        let settled = wait_for_all(&self.admin_addrs(nodes), |status| {
            status.live_core_members() >= core
        })
        .await;
        self.cluster.check_running()?;
        settled.map(drop)
    }

    /// Returns how long the core members took to answer all light workers, and the CPU of the
    /// busiest member, in percent of a core.
    async fn start_light_workers(&mut self, workers: &mut LightWorkers) -> Result<(Duration, f64)> {
        let core = self.core;
        let mut used = || {
            (0..core)
                .map(|node| cpu(self.cluster.process(Target::Node(node))?.pid()))
                .collect::<Result<Vec<_>>>()
        };
        let (began, before) = (Instant::now(), used()?);
        workers.start();
        wait_until("all light workers are answered", WAIT_TIMEOUT, async || {
            workers.are_answered_by(core)
        })
        .await?;
        let busiest = used()?
            .into_iter()
            .zip(before)
            .map(|(after, before)| after.saturating_sub(before))
            .max()
            .unwrap_or_default();
        Ok((
            began.elapsed(),
            100.0 * busiest.div_duration_f64(began.elapsed()),
        ))
    }

    fn admin_addrs(&self, nodes: &[usize]) -> Vec<SocketAddr> {
        nodes
            .iter()
            .map(|index| self.cluster.nodes[*index].settings.admin)
            .collect()
    }

    /// Measures traffic, CPU and memory of idle agents.
    async fn idle(
        &mut self,
        duration: Duration,
        measurements: &mut Measurements,
        plausibility: &mut Plausibility,
    ) -> Result<()> {
        let mut pids: Vec<u32> = self
            .without_gossip
            .iter()
            .map(|agent| agent.process.pid())
            .collect();
        let off = pids.len();
        pids.extend(
            self.cluster
                .nodes
                .iter()
                .flat_map(|node| &node.agent)
                .map(|agent| agent.process.pid()),
        );
        let before = self.read_counters().await?;
        sleep(DELAY_AFTER_METRICS).await;
        let idle = idle::measure(&pids, duration).await?;
        let after = self.read_counters().await?;
        let sent: Vec<SendRate> = before
            .iter()
            .zip(&after)
            .map(|(before, after)| after.rate_since(before))
            .collect();
        let agents_udp_per_second = Some(sent.iter().map(|sent| sent.packets).sum());
        *plausibility = Plausibility {
            agents_udp_per_second,
            ..idle.plausibility
        };

        let (core, workers) = sent.split_at(self.core);
        let worker_bytes = mean(workers.iter().map(|sent| sent.bytes));
        let worker_packets = mean(workers.iter().map(|sent| sent.packets));
        measurements.insert(Figure::WorkerSent, worker_bytes);
        measurements.insert(Figure::WorkerPackets, worker_packets);
        if worker_packets > 0.0 {
            measurements.insert(Figure::WorkerPacketSize, worker_bytes / worker_packets);
        }
        measurements.insert(
            Figure::CoreSent,
            mean(core.iter().map(|sent| sent.bytes)) / 1_000.0,
        );
        measurements.insert(
            Figure::CorePackets,
            mean(core.iter().map(|sent| sent.packets)),
        );

        measurements.extend(
            [Figure::OffCpu, Figure::OffPss]
                .into_iter()
                .zip(idle.usage(..off)),
        );
        measurements.extend(CORE_USAGE.into_iter().zip(idle.usage(off..off + self.core)));
        measurements.extend(WORKER_USAGE.into_iter().zip(idle.usage(off + self.core..)));
        // These agents are not needed any more.
        self.without_gossip.clear();
        Ok(())
    }

    async fn read_counters(&self) -> Result<Vec<SendCounter>> {
        let mut counters = Vec::new();
        for node in &self.cluster.nodes {
            let metrics = admin_page(node.settings.admin, "/metrics")
                .await
                .with_context(|| node.name.clone())?;
            let sent = |name: &str| {
                let name = format!("prismesh_gossip_{name}_total{{direction=\"out\"}} ");
                let value = metrics
                    .lines()
                    .find_map(|line| line.strip_prefix(name.as_str()));
                let number = value.and_then(|value| value.trim().parse::<u64>().ok());
                number.with_context(|| format!("{} has no metric {name}", node.name))
            };
            let packets = sent("datagrams")?;
            counters.push(SendCounter {
                at: Instant::now(),
                packets,
                bytes: sent("bytes")? + HEADER_BYTES * packets,
            });
        }
        Ok(counters)
    }

    /// Starts new workers one after another, first with a core member as their seed, then with a
    /// worker.
    async fn new_workers(&mut self, measurements: &mut Measurements) -> Result<()> {
        let seeds = [
            (0, Figure::JoinByCore, Figure::JoinByCoreSlowest),
            (self.core, Figure::JoinByWorker, Figure::JoinByWorkerSlowest),
        ];
        for (seed, median, slowest) in seeds {
            let mut times = Vec::new();
            for _ in 0..NEW_NODES {
                times.push(self.new_worker(u8::try_from(seed)?).await?);
            }
            measurements.extend([median, slowest].into_iter().zip(median_and_slowest(times)));
        }
        Ok(())
    }

    /// Measures the time from the start of a new worker until it has the records of all core
    /// members. Stops it afterwards. `seed` is the index of a node.
    async fn new_worker(&mut self, seed: u8) -> Result<Duration> {
        let index = self.cluster.nodes.len();
        let host = FIRST_FREE_HOST + AGENTS_WITHOUT_GOSSIP + self.new_workers;
        self.new_workers += 1;
        let node = self
            .cluster
            .add_node(&format!("new-{}", self.new_workers), host);
        node.configure(|agent| {
            agent
                .without_flag("--seed")
                .seed(FIRST_NODE_HOST + seed)
                .gossip(&self.reader_keyring)
        });
        let admin = self.cluster.nodes[index].settings.admin;
        let began = Instant::now();
        self.cluster.spawn(Target::Node(index))?;
        let core = self.core;
        let knows_all = |status: &Status| status.core_members() >= core;
        let at = wait_for_one(admin, PRECISE_POLL_INTERVAL, &knows_all).await;
        self.cluster.nodes.truncate(index);
        Ok(at? - began)
    }

    /// Terminates the agent of the last core member, and starts it again afterwards.
    async fn leaving(&mut self, measurements: &mut Measurements) -> Result<()> {
        let index = self.core - 1;
        let (name, others) = self.others(index)?;
        let began = Instant::now();
        self.cluster.begin(Target::Node(index), Fault::Terminated)?;
        let last = wait_for_all(&others, |status| {
            status.is_gone_or(&name, |peer| peer.agent == "leaving")
        })
        .await?;
        measurements.insert(Figure::Leaving, millis(last - began));
        self.cluster
            .process(Target::Node(index))?
            .wait_for_exit(WAIT_TIMEOUT)
            .await?;
        self.restart(index).await
    }

    /// Kills the agent of the last core member but one, and starts it again afterwards. It is not
    /// the one that has left before, because successive changes of one member are published with a
    /// delay.
    async fn crash(&mut self, measurements: &mut Measurements) -> Result<()> {
        let index = self.core.saturating_sub(2);
        let (name, others) = self.others(index)?;
        let (core, workers) = others.split_at(self.core - 1);
        let began = Instant::now();
        self.cluster.begin(Target::Node(index), Fault::Killed)?;
        let gone = |status: &Status| status.is_gone_or(&name, |_| false);
        let (core, workers) = tokio::join!(wait_for_all(core, gone), wait_for_all(workers, gone));
        let (core, workers) = (core?, workers?);
        if self.core > 1 {
            measurements.insert(Figure::CrashCore, millis(core - began));
        }
        measurements.insert(Figure::Crash, millis(core.max(workers) - began));
        self.restart(index).await
    }

    /// Starts the agent of a core member again, and waits until all others consider it live and it
    /// considers them live.
    async fn restart(&mut self, index: usize) -> Result<()> {
        self.cluster.spawn(Target::Node(index))?;
        let (name, others) = self.others(index)?;
        let is_back = |status: &Status| {
            status
                .peers
                .iter()
                .any(|peer| peer.name == name && peer.alive && peer.agent == "running")
        };
        wait_for_all(&others, is_back)
            .await
            .context("after its restart")?;
        let core = self.core;
        wait_for_all(&self.admin_addrs(&[index]), |status| {
            status.live_core_members() >= core
        })
        .await
        .map(drop)
    }

    /// Measures the time from when the agent of an apiserver's own node shows that it drains until
    /// all others show it.
    async fn draining(&mut self, measurements: &mut Measurements) -> Result<()> {
        let (name, others) = self.others(0)?;
        let own = self.cluster.nodes[0].settings.admin;
        let addr = self.cluster.addr(Target::Apiserver(0));
        self.cluster
            .begin(Target::Apiserver(0), Fault::Terminated)?;
        // A node that is asked too late shows that the apiserver is down. That counts as well, with
        // its later time.
        let drains = |state: Option<&str>| matches!(state, Some("not-ready" | "down"));
        let own_drains = |status: &Status| drains(status.state(addr));
        let reported = |status: &Status| {
            status
                .peers
                .iter()
                .any(|peer| peer.name == name && drains(peer.apiserver.as_deref()))
        };
        let (own, last) = tokio::join!(
            wait_for_one(own, PRECISE_POLL_INTERVAL, &own_drains),
            wait_for_all(&others, reported)
        );
        measurements.insert(
            Figure::Draining,
            millis(last?.saturating_duration_since(own?)),
        );
        Ok(())
    }

    /// The name of a core member, and the admin addresses of all other core members and of a sample
    /// of the workers.
    fn others(&self, index: usize) -> Result<(String, Vec<SocketAddr>)> {
        let name = self.cluster.nodes[index].name.clone();
        let all: Vec<usize> = (0..self.cluster.nodes.len()).collect();
        let (core, workers) = all.split_at(self.core);
        let mut others: Vec<usize> = core
            .iter()
            .copied()
            .filter(|other| *other != index)
            .collect();
        others.extend(sample(workers, NODES_PER_SAMPLE));
        Ok((name, self.admin_addrs(&others)))
    }
}

/// What an agent has sent since its start, IPv4 and UDP headers included.
struct SendCounter {
    at: Instant,
    packets: u64,
    bytes: u64,
}

/// Packets and bytes per second.
struct SendRate {
    packets: f64,
    bytes: f64,
}

impl SendCounter {
    fn rate_since(&self, before: &SendCounter) -> SendRate {
        let seconds = (self.at - before.at).as_secs_f64().max(f64::EPSILON);
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        SendRate {
            packets: rate(self.packets, before.packets),
            bytes: rate(self.bytes, before.bytes),
        }
    }
}

/// Waits until the status of all these agents fulfils a condition, and returns when the last one
/// did.
async fn wait_for_all(
    agents: &[SocketAddr],
    condition: impl Fn(&Status) -> bool,
) -> Result<Instant> {
    let times = try_join_all(
        agents
            .iter()
            .map(|agent| wait_for_one(*agent, POLL_INTERVAL, &condition)),
    )
    .await?;
    Ok(times.into_iter().max().unwrap_or_else(Instant::now))
}

/// Polls an agent until its status fulfils a condition, and returns when that status arrived.
async fn wait_for_one(
    agent: SocketAddr,
    every: Duration,
    condition: &impl Fn(&Status) -> bool,
) -> Result<Instant> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let status = Status::fetch(agent).await;
        if status.as_ref().is_ok_and(condition) {
            return Ok(Instant::now());
        }
        ensure!(
            Instant::now() < deadline,
            "{agent} does not show it after {WAIT_TIMEOUT:?}: {status:?}"
        );
    }
}

/// At most `max` of these items, evenly spread.
fn sample<T: Copy>(items: &[T], max: usize) -> Vec<T> {
    let step = items.len().div_ceil(max.max(1)).max(1);
    items.iter().copied().step_by(step).collect()
}

/// The median and the maximum, in milliseconds.
fn median_and_slowest(mut times: Vec<Duration>) -> [f64; 2] {
    times.sort_unstable();
    [0.5, 1.0].map(|share| millis(quantile(&times, share).unwrap_or_default()))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_evenly_spread_and_not_too_large() {
        let all: Vec<u32> = (0..197).collect();
        let sampled = sample(&all, NODES_PER_SAMPLE);
        let spread = sampled.contains(&0) && sampled.iter().any(|item| *item > 180);
        assert!(sampled.len() <= NODES_PER_SAMPLE && spread, "{sampled:?}");
        assert_eq!(sample(&all[..3], NODES_PER_SAMPLE), [0, 1, 2]);
        assert_eq!(sample(&all[..0], NODES_PER_SAMPLE), [0_u32; 0]);
    }
}
