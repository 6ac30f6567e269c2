//! Measures serf in the same way, as far as possible.
//!
//! All members of serf are equal, so each figure stands for workers and for core members. serf has
//! no counters for what it sends. Therefore the kernel's counters of the namespace are used, for
//! all protocols together, because serf also exchanges its whole state over TCP every 30 s or more.
//! When a member has received a change is read from its log.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use lab::Lab;
use lab::cluster::FIRST_NODE_HOST;
use lab::process::{self, Process};
use lab::time::POLL_INTERVAL;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::figures::{CORE_USAGE, Figure, Measurements, Plausibility, WORKER_USAGE};
use super::{
    NEW_NODES, NODES_PER_BATCH, NODES_PER_SAMPLE, Options, PRECISE_POLL_INTERVAL, WAIT_TIMEOUT,
    idle, median_and_slowest, millis, sample,
};

const GOSSIP_PORT: u16 = 7946;
const RPC_PORT: u16 = 7373;

pub(crate) fn is_installed() -> bool {
    process::output(process::command("serf").arg("version")).is_ok()
}

/// Takes all measurements. After an error, `measurements` has those that were complete.
pub(crate) async fn measure(
    options: &Options,
    measurements: &mut Measurements,
    plausibility: &mut Plausibility,
) -> Result<()> {
    let mut cluster = SerfCluster::new()?;
    let nodes = usize::from(options.nodes);
    while cluster.members.len() < nodes {
        // The first member is started alone: others exit if they cannot join it.
        let batch = if cluster.members.is_empty() {
            1
        } else {
            NODES_PER_BATCH.min(nodes - cluster.members.len())
        };
        for _ in 0..batch {
            cluster.start_member()?;
        }
        let members = cluster.members.len();
        cluster
            .wait_for_logs(&cluster.logs(), POLL_INTERVAL, |log| joined(log) >= members)
            .await
            .context("they join")?;
    }
    sleep(Duration::from_millis(options.settle_ms)).await;
    cluster
        .idle(options.idle_duration(), measurements, plausibility)
        .await
        .context("while idle")?;
    cluster
        .new_members(measurements)
        .await
        .context("new members")?;
    cluster
        .leaving(measurements)
        .await
        .context("a member leaves")?;
    cluster
        .crash(measurements)
        .await
        .context("a member is killed")
}

struct Member {
    name: String,
    process: Process,
    log: PathBuf,
}

struct SerfCluster {
    members: Vec<Member>,
    /// Number of members that were ever started.
    started: u8,
    key: String,
    // Dropped last, after the processes that write there.
    lab: Lab,
}

impl SerfCluster {
    fn new() -> Result<SerfCluster> {
        let key = process::output(process::command("serf").arg("keygen"))?
            .trim()
            .to_owned();
        Ok(SerfCluster {
            members: Vec::new(),
            started: 0,
            key,
            lab: Lab::new(None)?,
        })
    }

    /// Starts another member, which joins the first one.
    fn start_member(&mut self) -> Result<()> {
        let host = FIRST_NODE_HOST + self.started;
        self.started += 1;
        let name = format!("serf-{}", self.started);
        let (subnet, mut command) = (&self.lab.subnet, process::command("serf"));
        command.args([
            "agent",
            "-profile=lan",
            "-log-level=info",
            "-node",
            &name,
            "-encrypt",
            &self.key,
        ]);
        command
            .arg(format!("-bind={}", subnet.addr(host, GOSSIP_PORT)))
            .arg(format!("-rpc-addr={}", subnet.addr(host, RPC_PORT)));
        if host != FIRST_NODE_HOST {
            command.arg(format!(
                "-join={}",
                subnet.addr(FIRST_NODE_HOST, GOSSIP_PORT)
            ));
        }
        let (process, log) = (
            Process::start(&name, self.lab.dir(), command)?,
            self.lab.path(&format!("{name}.out")),
        );
        self.members.push(Member { name, process, log });
        Ok(())
    }

    async fn idle(
        &mut self,
        duration: Duration,
        measurements: &mut Measurements,
        plausibility: &mut Plausibility,
    ) -> Result<()> {
        let pids: Vec<u32> = self
            .members
            .iter()
            .map(|member| member.process.pid())
            .collect();
        let idle = idle::measure(&pids, duration).await?;
        *plausibility = idle.plausibility;
        let per_member = |total: f64| total / pids.len() as f64;
        let (bytes, packets) = (
            per_member(plausibility.network_bytes_per_second),
            per_member(idle.packets),
        );
        measurements.extend([
            (Figure::WorkerSent, bytes),
            (Figure::CoreSent, bytes / 1_000.0),
        ]);
        measurements.extend([
            (Figure::WorkerPackets, packets),
            (Figure::CorePackets, packets),
        ]);
        if packets > 0.0 {
            measurements.insert(Figure::WorkerPacketSize, bytes / packets);
        }
        measurements.extend(
            [WORKER_USAGE, CORE_USAGE]
                .into_iter()
                .flat_map(|figures| figures.into_iter().zip(idle.usage(..))),
        );
        Ok(())
    }

    /// Measures the time from the start of a new member until it knows all others.
    async fn new_members(&mut self, measurements: &mut Measurements) -> Result<()> {
        let all = self.members.len() + 1;
        let mut times = Vec::new();
        for _ in 0..NEW_NODES {
            let began = Instant::now();
            self.start_member()?;
            let log = self.members.last().context("it was started")?.log.clone();
            times.push(
                self.wait_for_logs(&[log], PRECISE_POLL_INTERVAL, |log| joined(log) >= all)
                    .await?
                    - began,
            );
            let mut member = self.members.pop().context("it was started")?;
            member.process.signal(Signal::INT)?;
            member.process.wait_for_exit(WAIT_TIMEOUT).await?;
        }
        let [median, slowest] = median_and_slowest(times);
        measurements.extend([(Figure::JoinByCore, median), (Figure::JoinByWorker, median)]);
        measurements.extend([
            (Figure::JoinByCoreSlowest, slowest),
            (Figure::JoinByWorkerSlowest, slowest),
        ]);
        Ok(())
    }

    async fn leaving(&mut self, measurements: &mut Measurements) -> Result<()> {
        let mut member = self.members.pop().context("there are members")?;
        let began = Instant::now();
        member.process.signal(Signal::INT)?;
        let last = self
            .wait_for_event("EventMemberLeave", &member.name)
            .await?;
        measurements.insert(Figure::Leaving, millis(last - began));
        member.process.wait_for_exit(WAIT_TIMEOUT).await.map(drop)
    }

    async fn crash(&mut self, measurements: &mut Measurements) -> Result<()> {
        let mut member = self.members.pop().context("there are members")?;
        let began = Instant::now();
        member.process.kill();
        let last = self
            .wait_for_event("EventMemberFailed", &member.name)
            .await?;
        measurements.insert(Figure::Crash, millis(last - began));
        Ok(())
    }

    /// Waits until a sample of the members has logged this event of a member, and returns when the
    /// last one had.
    async fn wait_for_event(&self, event: &str, name: &str) -> Result<Instant> {
        let line = format!("{event}: {name} ");
        let logs = self.logs();
        let sampled: Vec<&PathBuf> = sample(&logs.iter().collect::<Vec<_>>(), NODES_PER_SAMPLE);
        self.wait_for_logs(&sampled, POLL_INTERVAL, |log| log.contains(&line))
            .await
    }

    fn logs(&self) -> Vec<PathBuf> {
        self.members
            .iter()
            .map(|member| member.log.clone())
            .collect()
    }

    /// Waits until all these logs fulfil a condition, and returns when the last one did.
    async fn wait_for_logs(
        &self,
        logs: &[impl AsRef<Path>],
        every: Duration,
        condition: impl Fn(&str) -> bool,
    ) -> Result<Instant> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut waiting: Vec<&Path> = logs.iter().map(AsRef::as_ref).collect();
        loop {
            waiting.retain(|log| !condition(&std::fs::read_to_string(log).unwrap_or_default()));
            let Some(log) = waiting.first() else {
                return Ok(Instant::now());
            };
            if Instant::now() > deadline {
                let text = std::fs::read_to_string(log).unwrap_or_default();
                bail!(
                    "{} does not show it after {WAIT_TIMEOUT:?}:\n{text}",
                    log.display()
                );
            }
            sleep(every).await;
        }
    }
}

/// Number of members in a member's log, itself included.
fn joined(log: &str) -> usize {
    log.lines()
        .filter(|line| line.contains("EventMemberJoin: "))
        .count()
}
