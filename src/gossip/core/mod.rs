//! Gossip between core members: one run of chitchat, and what core members publish by it.
//!
//! chitchat gets only messages that were sealed with the core key. A core member publishes its
//! signed record, its observations of endpoints, its agent's version and keys, and its
//! verdict. Which core members are live, only chitchat tells.

mod fragment;
mod message;
mod transport;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

pub(crate) use self::fragment::{Reassembler, split};
pub(crate) use self::message::decode_message;
use self::message::is_syn;
use self::transport::Addressed;
use super::exchange::{CoreMember, Exchange};
use super::stats::DropReason;
use super::wire::{AgentInfo, Code, CoreMessage, EncodedObservation};
use super::{GossipState, INTERVAL, Settings, codec};
use crate::engine::{Beat, NodeId};

/// The keys in chitchat's key-value state.
const OBSERVATIONS: &str = "o";
const INFO: &str = "i";
const VERDICT: &str = "r";
/// Present, and empty, while another machine uses the member's name.
const NAMESAKE: &str = "n";
const RECORD: &str = "s";
/// A member is dead when the time since its last heartbeat is this many times the mean interval.
/// With one exchange in 256 ms a crash is detected after about 2 s, and with 30% loss a live
/// member hardly ever counts as dead.
///
/// Without loss and with up to four members, detection takes at most 10 rounds: one in which
/// another member passes on the last heartbeat, eight of silence, and one until the next check.
const PHI_THRESHOLD: f64 = 7.8;
/// Number of heartbeat intervals from which the mean is taken.
const SAMPLING_WINDOW: usize = 100;
/// A longer interval is not a sample.
const MAX_SAMPLED_INTERVAL: Duration = Duration::from_secs(10);
/// An exchange informs both sides, so this node sends no SYN to a member from which it has just
/// received a SYN.
const RECENT_EXCHANGE: Duration = INTERVAL.checked_div(4).expect("not zero").saturating_mul(3);
/// Minimum time between two old messages of one member. This limits the traffic that replays cause.
/// Old messages are not all dropped, because a member that was restored from a snapshot sends old
/// sequence numbers too.
const OLD_MESSAGE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of addresses whose last message is remembered.
const MAX_SENDERS: usize = 256;
/// Maximum size of chitchat's state in MiB.
const MAX_STATE_MIB: usize = 16;
/// The memory that chitchat needs for a member and for a key, beside their text.
const MEMBER_BYTES: usize = 4_096;
const KEY_BYTES: usize = 128;

/// One run of chitchat. It ends when this is dropped.
pub(crate) struct ChitchatInstance {
    handle: ChitchatHandle,
    incoming: mpsc::Sender<Addressed>,
    outgoing: mpsc::Receiver<Addressed>,
    live: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
    /// The sequence number of this node's last message.
    sequence: u64,
    senders: BTreeMap<SocketAddr, LastReceived>,
}

/// What was last received from another core member.
#[derive(Default)]
struct LastReceived {
    sequence: u64,
    /// When the member last started an exchange with a new message.
    syn: Option<Instant>,
    old_message: Option<Instant>,
}

/// What chitchat has for the task that owns the socket.
pub(crate) enum Output {
    Message {
        to: SocketAddr,
        sequence: u64,
        message: Vec<u8>,
    },
    /// A member has died, returned, or published something.
    MembersChanged,
    Ended(anyhow::Error),
}

/// What another core member publishes.
pub(crate) struct Published {
    pub(crate) node: NodeId,
    pub(crate) member: CoreMember,
    /// The member's signed record.
    pub(crate) record: Option<Vec<u8>>,
}

impl ChitchatInstance {
    pub(crate) async fn start(
        settings: &Settings,
        id: ChitchatId,
        state: &GossipState,
    ) -> anyhow::Result<ChitchatInstance> {
        let (transport, incoming, outgoing) = transport::transport(state);
        // A generation is a time in milliseconds, and no node sends 1,000 messages in a
        // millisecond. So the numbers ascend across restarts.
        let sequence = id.generation_id.wrapping_mul(1_000);
        let handle = spawn_chitchat(config(settings, id), Vec::new(), &transport).await?;
        let live = handle.chitchat().lock().await.live_nodes_watcher();
        Ok(ChitchatInstance {
            handle,
            incoming,
            outgoing,
            live,
            sequence,
            senders: BTreeMap::new(),
        })
    }

    /// Cancel-safe.
    pub(crate) async fn next_output(&mut self) -> Output {
        loop {
            let sent = tokio::select! {
                sent = self.outgoing.recv() => sent,
                Ok(()) = self.live.changed() => return Output::MembersChanged,
            };
            let Some((to, message)) = sent else {
                let error = self.handle.termination_watcher().await.err();
                return Output::Ended(
                    error.unwrap_or_else(|| anyhow::anyhow!("it ended by itself")),
                );
            };
            let is_recent = self
                .senders
                .get(&to)
                .and_then(|sender| sender.syn)
                .is_some_and(|syn| syn.elapsed() < RECENT_EXCHANGE);
            if !(is_recent && is_syn(&message)) {
                self.sequence = self.sequence.wrapping_add(1);
                return Output::Message {
                    to,
                    sequence: self.sequence,
                    message,
                };
            }
        }
    }

    /// Publishes these values and no others.
    pub(crate) async fn publish(&self, values: &BTreeMap<String, String>) {
        let mut chitchat = self.handle.chitchat().lock_owned().await;
        let state = chitchat.self_node_state();
        let published: Vec<String> = state.key_values().map(|(key, _)| key.to_owned()).collect();
        for key in published.iter().filter(|key| !values.contains_key(*key)) {
            state.delete(key);
        }
        for (key, value) in values {
            state.set(key, value);
        }
    }

    /// Starts an exchange with the core member at this address.
    pub(crate) fn contact(&self, addr: SocketAddr) {
        // Fails only if chitchat has ended, which is noticed elsewhere.
        let _ = self.handle.gossip(addr);
    }

    /// Forgets the sequence numbers of the other core members. The holder of a removed key may have
    /// forged them.
    pub(crate) fn forget_senders(&mut self) {
        self.senders.clear();
    }

    /// Hands over a message of another core member.
    pub(crate) fn receive(&mut self, now: Instant, message: CoreMessage) -> Result<(), DropReason> {
        let CoreMessage {
            sender: from,
            sequence,
            message,
            ..
        } = message;
        if self.senders.len() > MAX_SENDERS {
            self.senders.clear();
        }
        let sender = self.senders.entry(from).or_default();
        let is_new = sequence > sender.sequence;
        if is_new {
            sender.sequence = sequence;
        } else if sender
            .old_message
            .is_some_and(|last| now < last + OLD_MESSAGE_INTERVAL)
        {
            return Err(DropReason::Limited);
        } else {
            sender.old_message = Some(now);
        }
        if is_new && is_syn(&message) {
            sender.syn = Some(now);
        }
        match self.incoming.try_send((from, message)) {
            Err(mpsc::error::TrySendError::Full(_)) => Err(DropReason::Congested),
            // If the queue is closed, chitchat has ended, which is noticed elsewhere.
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
        }
    }

    /// What the other core members publish. A node that was restarted appears once for each
    /// generation.
    ///
    /// # Errors
    /// chitchat's state is too large. chitchat keeps whatever it is told, and only a restart
    /// empties it.
    pub(crate) async fn members(&self) -> anyhow::Result<Vec<Published>> {
        let chitchat = self.handle.chitchat().lock_owned().await;
        let mut size = 0;
        for (id, state) in chitchat.node_states() {
            size += MEMBER_BYTES + id.node_id.len();
            for (key, value) in state.key_values_including_deleted() {
                size += KEY_BYTES + key.len() + value.value.len();
            }
        }
        anyhow::ensure!(
            size <= MAX_STATE_MIB << 20,
            "core members have published more than {MAX_STATE_MIB} MiB"
        );
        let live: Vec<&ChitchatId> = chitchat.live_nodes().collect();
        let others = chitchat
            .node_states()
            .iter()
            .filter(|(id, _)| *id != chitchat.self_chitchat_id());
        Ok(others
            .filter_map(|(id, state)| published(id, state, live.contains(&id)))
            .collect())
    }
}

impl Drop for ChitchatInstance {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// What this core member publishes: its observations, what it tells about its agent, and its
/// record.
pub(crate) fn values_to_publish(exchange: &Exchange) -> BTreeMap<String, String> {
    let observations: Vec<EncodedObservation> = exchange
        .me()
        .state
        .health
        .observations
        .iter()
        .map(Into::into)
        .collect();
    let own = [
        (OBSERVATIONS.to_owned(), encode(&observations)),
        (INFO.to_owned(), encode(&exchange.info())),
    ];
    let verdict = exchange.me().verdict;
    let record = exchange.catalog().own();
    record
        .map(|record| (RECORD.to_owned(), URL_SAFE_NO_PAD.encode(record)))
        .into_iter()
        .chain(own)
        .chain(
            exchange
                .has_namesake()
                .then(|| (NAMESAKE.to_owned(), String::new())),
        )
        .chain(verdict.map(|level| (VERDICT.to_owned(), encode(&level.code()))))
        .collect()
}

fn published(id: &ChitchatId, state: &NodeState, live: bool) -> Option<Published> {
    let observations = state
        .get(OBSERVATIONS)
        .and_then(decode::<Vec<EncodedObservation>>)
        .unwrap_or_default();
    Some(Published {
        node: id.node_id.parse().ok()?,
        member: CoreMember {
            generation: id.generation_id,
            addr: id.gossip_advertise_addr,
            live,
            heartbeat: u64::from(state.heartbeat()),
            heard: None,
            observations: observations
                .into_iter()
                .filter_map(EncodedObservation::decode)
                .take(crate::engine::policy::MAX_OBSERVATIONS)
                .collect(),
            info: state.get(INFO).and_then(decode).filter(AgentInfo::is_valid),
            verdict: state
                .get(VERDICT)
                .and_then(decode)
                .and_then(Code::from_code),
            has_namesake: state.get(NAMESAKE).is_some(),
        },
        record: state
            .get(RECORD)
            .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok()),
    })
}

fn encode<T: Serialize>(value: &T) -> String {
    URL_SAFE_NO_PAD.encode(codec::encode(value).unwrap_or_default())
}

fn decode<T: serde::de::DeserializeOwned>(value: &str) -> Option<T> {
    codec::decode(&URL_SAFE_NO_PAD.decode(value).ok()?)
}

fn config(settings: &Settings, id: ChitchatId) -> ChitchatConfig {
    ChitchatConfig {
        cluster_id: settings.cluster.clone(),
        gossip_interval: Beat::period(INTERVAL),
        listen_addr: id.gossip_advertise_addr,
        chitchat_id: id,
        // Seeds are contacted by the caller. chitchat would resolve their names, one after another,
        // and could not change them.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_THRESHOLD,
            sampling_window_size: SAMPLING_WINDOW,
            max_interval: MAX_SAMPLED_INTERVAL,
            initial_interval: INTERVAL,
            dead_node_grace_period: settings.dead_member_grace,
        },
        marked_for_deletion_grace_period: settings.dead_member_grace,
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}
