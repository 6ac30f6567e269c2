//! `prismesh pause` and `prismesh resume`: give this node's agent the order for all nodes, and wait
//! until they have confirmed it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Args;
use tokio::time::{Instant, sleep};

use crate::admin::{PeerStatus, Status};
use crate::agent::process::root_link::Request;
use crate::agent::state::files::PAUSE;
use crate::agent::state::pause::SavedPause;
use crate::config::{MAX_FILE_BYTES, Settings, Sources};
use crate::gossip::MAX_PAUSE;
use crate::report::output::{Failure, Text, print_error};
use crate::report::table::{duration, first_names};
use crate::root::node::status::request;
use crate::support::duration::seconds;
use crate::world::real::{Files, runtime};
use crate::world::{ANSWER_TIMEOUT, Store as _};

/// In a cluster of 5,000 nodes, a node takes up to 8 s to confirm, and longer if a datagram is lost.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time that a slow disk gets to save the order.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const REMEDY: &str = "Run this as root on a control-plane node whose agent gossips and has this version, \
    and give the same --state-dir as to that agent";

#[derive(Debug, Args)]
pub(crate) struct Pause {
    /// How long the pause lasts, such as 30m or 2h; at most 24h
    #[arg(long = "for", value_name = "DURATION", value_parser = length)]
    seconds: u32,

    #[command(flatten)]
    agent: AgentOptions,
}

#[derive(Debug, Args)]
pub(crate) struct AgentOptions {
    /// The agent's state directory [default: as configured, else /var/lib/prismesh]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,

    /// The agent's configuration file [default: /var/lib/prismesh-root/agent.yaml if it is readable,
    /// else /etc/prismesh/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

fn length(text: &str) -> Result<u32, &'static str> {
    match seconds(text)? {
        0 => Err("to end a pause, run `prismesh resume`"),
        length if u64::from(length) > MAX_PAUSE.as_secs() => Err("a pause lasts at most 24h"),
        length => Ok(length),
    }
}

impl Pause {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        self.agent.pause_for(self.seconds)
    }
}

impl AgentOptions {
    /// Zero seconds end a pause.
    pub(crate) fn pause_for(self, seconds: u32) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let directory = match self.state_dir {
                Some(directory) => directory,
                None => {
                    let sources = Sources::from_process(self.config, Settings::default());
                    sources
                        .merge(&Files)
                        .await?
                        .state_dir
                        .unwrap_or_default()
                        .into()
                }
            };
            let answer: Result<u32, String> = request(&directory, &Request::Pause { seconds })
                .await
                .map_err(|error| anyhow!("{error:#}. {REMEDY}"))?;
            let generation = answer.map_err(|refusal| anyhow!(refusal))?;
            wait_for_nodes(&directory, generation, seconds).await
        })
    }
}

async fn wait_for_nodes(directory: &Path, generation: u32, seconds: u32) -> Result<(), Failure> {
    let began = Instant::now();
    let deadline = began + CONFIRMATION_TIMEOUT;
    let (status, missing, unsaved) = loop {
        // Of two orders with one generation, the shorter one wins.
        let status: Status = request(directory, &Request::Status).await?;
        let least = f64::from(seconds) - (began.elapsed() + ANSWER_TIMEOUT).as_secs_f64();
        if status.pause_generation != generation || status.paused_s.unwrap_or(0.0) < least {
            return Err(anyhow!("a pause or resume on another node has overruled this one; see `prismesh events`, and repeat the command").into());
        }
        let missing = missing_confirmations(&status);
        let unsaved = why_unsaved(directory, generation).await;
        let awaits_disk = unsaved.is_some() && began.elapsed() < SAVE_TIMEOUT;
        if missing.is_none() && !awaits_disk || Instant::now() >= deadline {
            break (status, missing, unsaved);
        }
        sleep(CHECK_INTERVAL).await;
    };
    let away = names(&status, |peer| !peer.alive);
    if !away.is_empty() {
        print_error(&format!(
            "warning: nodes that are away follow when they return: {}",
            first_names(&away)
        ));
    }
    let confirmed = status
        .peers
        .iter()
        .filter(|peer| peer.pause_generation == status.pause_generation);
    let nodes = format!(
        "{} of {} nodes",
        1 + confirmed.count(),
        1 + status.peers.len()
    );
    Text::from(match status.paused_s {
        Some(left) => format!(
            "Resets are paused for {} on {nodes}. If an apiserver fails meanwhile, its clients can lose their leases. \
             `prismesh resume` ends the pause.",
            duration(left)
        ),
        None if seconds > 0 => format!("The pause has expired already, on {nodes}."),
        None => format!("Resets are resumed on {nodes}."),
    })
    .print()?;
    let problems: Vec<String> = unsaved.into_iter().chain(missing).collect();
    match problems[..] {
        [] => Ok(()),
        _ => Err(anyhow!(problems.join(". Also, ")).into()),
    }
}

/// What is wrong with the agent's file; [`None`] if it has the order.
async fn why_unsaved(directory: &Path, generation: u32) -> Option<String> {
    let path = directory.join(PAUSE);
    let has_order = |json: &[u8]| {
        let saved = serde_json::from_slice::<SavedPause>(json);
        saved.is_ok_and(|saved| saved.order.generation == generation)
    };
    match Files.read(&path, MAX_FILE_BYTES).await {
        Ok(json) if has_order(&json) => None,
        Err(error) if error.kind() != ErrorKind::NotFound => Some(format!(
            "cannot tell whether the change is saved in {}: {error}",
            path.display()
        )),
        _ => Some(format!(
            "the change is not saved in {}, so a restart of the agents can undo it. Check the disks, and this agent's log",
            path.display()
        )),
    }
}

/// The peers that have not confirmed this node's order, as far as they are `wanted`.
fn names(status: &Status, wanted: impl Fn(&PeerStatus) -> bool) -> Vec<String> {
    let peers = status.peers.iter().filter(|peer| wanted(peer));
    peers
        .filter(|peer| peer.pause_generation != status.pause_generation)
        .map(|peer| peer.name.clone())
        .collect()
}

/// Which live nodes may not follow the order; [`None`] if all do.
fn missing_confirmations(status: &Status) -> Option<String> {
    let (known, size) = (1 + status.peers.len(), status.cluster_size);
    let behind = names(status, |peer| peer.alive);
    if !status.peers.iter().any(|peer| peer.alive) {
        Some("this node hears no other node; they follow once gossip works".to_owned())
    } else if !behind.is_empty() {
        Some(format!(
            "these nodes have not confirmed: {}. Repeat the command, or set `evict: false` there",
            first_names(&behind)
        ))
    } else {
        (known < size as usize).then(|| format!("this node has heard only {known} of {size} nodes"))
    }
}
