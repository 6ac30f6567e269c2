//! The gossip protocol as a state machine: received datagrams and timer ticks go in, and datagrams
//! to send come out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::actions::Actions;
use super::contacts::{Contacts, MAX_INTERVAL, Member, interval_for};
use super::cookies::{Header, Issuer, Jar};
use super::crypto::{Cipher, KeyId, Keyring, Kind, Opened};
use super::isolation::IsolationWatch;
use super::journal::{Journal, Sight};
use super::message::{
    self, MAX_APISERVER_ADDRESSES, MAX_MEMBERS, Record, Referral, Report, Update,
};
use super::pause::Pause;
use super::peers::{self, Survey};
use super::reporters::Reporters;
use super::stats::{DropReason, GossipStats};
use crate::engine::Endpoint;
use crate::engine::event::{Cpu, HealthState, MemberRecord, Role};
use crate::support::text::list;

/// How many times a control-plane node resends a change of its state, one second apart. Receivers
/// send no acknowledgement, so a lost datagram cannot be detected.
const PUSH_REPEATS: u8 = 2;
/// After its start, a node has heard of all others within one round of reports and this time, which
/// allows for a retransmission.
const STARTING_MARGIN: Duration = Duration::from_millis(1_750);

pub(crate) struct GossipSettings {
    pub(crate) cluster: String,
    pub(crate) name: String,
    /// Where other nodes reach this node's apiserver. Empty on a worker.
    pub(crate) apiservers: Vec<SocketAddr>,
    /// The gossip address that a control-plane node advertises; [`None`] to detect it.
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) keyring: Keyring,
    /// Gossip adopts the orders of other nodes into this, and passes it on.
    pub(crate) pause: watch::Sender<Pause>,
}

/// What gossip currently knows about the other nodes, for the rest of the agent.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct News {
    /// What each of the other live control-plane nodes gossips about its apiserver.
    pub(crate) records: Vec<MemberRecord>,
    /// The number of live nodes, including this one.
    pub(crate) cluster_size: u32,
    /// The gossip addresses of the control-plane nodes that have answered in the last ten minutes.
    pub(crate) addresses: BTreeSet<SocketAddr>,
}

/// A datagram to send.
pub(super) struct Transmit {
    /// The source address; [`None`] lets the kernel choose.
    pub(super) source: Option<IpAddr>,
    pub(super) to: SocketAddr,
    pub(super) datagram: Vec<u8>,
}

pub(super) struct GossipProtocol {
    cluster: String,
    cipher: Cipher,
    own: Record,
    started: Instant,
    /// Whether to accept loopback addresses for apiservers from gossip. True if this node itself
    /// gossips on loopback, as in a cluster on one machine.
    allows_loopback: bool,
    /// The version of `own`, this node's gossiped state. It increases with each change that this
    /// node sends unsolicited to other nodes.
    serial: u64,
    push_repeats_left: u8,
    /// The number of live nodes, including this one. `tick` recounts them every second.
    live_nodes: u32,
    issuer: Issuer,
    jar: Jar,
    pub(super) contacts: Contacts,
    /// The nodes that send their state to this node. Empty on a worker.
    reporters: Reporters,
    pause: watch::Sender<Pause>,
    /// Whether the journal's last word is that resets are paused.
    is_paused: bool,
    /// The generation of the order whose entry still lacks its giver.
    journalled_order: Option<u32>,
    actions: Actions,
    /// Empty on a worker.
    pub(super) journal: Journal,
    pub(super) isolation: IsolationWatch,
    pub(super) stats: GossipStats,
    outbox: Vec<Transmit>,
    /// Received messages for chitchat, with their senders.
    pub(super) for_chitchat: Vec<(SocketAddr, Vec<u8>)>,
}

impl GossipProtocol {
    pub(super) fn new(
        now: Instant,
        settings: &GossipSettings,
        allows_loopback: bool,
    ) -> GossipProtocol {
        let role = match settings.apiservers[..] {
            [] => Role::Worker,
            _ => Role::ControlPlane,
        };
        GossipProtocol {
            cluster: settings.cluster.clone(),
            cipher: Cipher::new(&settings.keyring, &settings.cluster),
            own: Record {
                instance: rand::random(),
                name: settings.name.clone(),
                role: Some(role),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                keys: settings.keyring.key_ids(),
                has_signing_keyring: settings.keyring.can_sign(),
                endpoints: settings
                    .apiservers
                    .iter()
                    .map(|address| (*address).into())
                    .collect(),
                ..Record::default()
            },
            started: now,
            allows_loopback,
            serial: 0,
            push_repeats_left: 0,
            live_nodes: 1,
            issuer: Issuer::new(now),
            jar: Jar::new(),
            contacts: Contacts::new(now),
            reporters: Reporters::default(),
            pause: settings.pause.clone(),
            is_paused: false,
            journalled_order: None,
            actions: Actions::default(),
            journal: Journal::default(),
            isolation: IsolationWatch::new(now),
            stats: GossipStats::default(),
            outbox: Vec::new(),
            for_chitchat: Vec::new(),
        }
    }

    /// Handles a datagram that arrived at the local address `at`, and returns the reply, if any.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        from: SocketAddr,
        at: Option<IpAddr>,
        datagram: &[u8],
    ) -> Option<Vec<u8>> {
        let opened = match self.cipher.open(datagram) {
            Ok(opened) => opened,
            Err(error) => {
                self.stats.count_drop(error.reason);
                self.isolation.handle_unreadable(now, from, error);
                return None;
            }
        };
        let handled = match opened.kind {
            Kind::Report | Kind::Chitchat => self.handle_request(now, from, at, &opened),
            Kind::Retry => self.handle_retry(from, &opened).map(|()| None),
            Kind::Referral => self.handle_referral(now, &opened).map(|()| None),
            Kind::Update => self.handle_update(now, &opened).map(|()| None),
        };
        handled.unwrap_or_else(|reason| {
            self.stats.count_drop(reason);
            None
        })
    }

    /// Expires old state, and schedules reports and retransmissions. Call it once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.issuer.expire(now);
        self.reporters.expire(now);
        let members = self.contacts.members().map(|member| &member.sighting);
        let peers = peers::distinct(now, &self.own, members.chain(self.reporters.workers()));
        let live_peers = peers.iter().filter(|peer| peer.away.is_none()).count();
        if self.own.is_control_plane() {
            self.journal.follow_peers(now, &peers);
        }
        self.live_nodes = u32::try_from(live_peers + 1).unwrap_or(u32::MAX);
        self.follow_pause(now);
        self.journal.tick(now);
        self.isolation
            .check(now, &self.own, &self.contacts, live_peers > 0);

        // Workers report less often as the cluster grows. Control-plane nodes are few, so they
        // always use the shortest interval, that of a one-node cluster.
        let reporting_nodes = match self.own.is_control_plane() {
            true => 1,
            false => self.cluster_size(now),
        };
        self.contacts.tick(now, interval_for(reporting_nodes));
        if self.push_repeats_left > 0 {
            self.push_repeats_left -= 1;
            self.push(now, false);
        }
        if self.own.is_control_plane() {
            let endpoints = self.member_endpoints(now);
            self.change_record(now, |own| own.member_endpoints = endpoints);
        }
    }

    /// The apiserver addresses of the other live control-plane nodes, as far as they fit into the
    /// record. The first address of each node comes before any node's second address.
    fn member_endpoints(&self, now: Instant) -> Vec<Endpoint> {
        let members = self.contacts.live(now);
        let ranked = members.flat_map(|member| member.sighting.record.endpoints.iter().enumerate());
        let room = MAX_APISERVER_ADDRESSES.saturating_sub(self.own.endpoints.len());
        let fitting = BTreeSet::from_iter(ranked).into_iter().take(room);
        fitting.map(|(_, endpoint)| *endpoint).collect()
    }

    /// Changes the state that this node gossips. Important changes are sent ahead of schedule.
    pub(super) fn change_record(&mut self, now: Instant, change: impl FnOnce(&mut Record)) {
        let before = self.own.clone();
        change(&mut self.own);
        let states = |record: &Record| {
            let all = record.observations.iter();
            all.map(|observation| (observation.endpoint, observation.state))
                .collect::<BTreeMap<_, _>>()
        };
        let has_new_order = self.own.pause.rank() != before.pause.rank();
        if self.own.verdict != before.verdict
            || has_new_order
            || self.own.holds_evictions != before.holds_evictions
            || self.own.keys != before.keys
            || states(&self.own) != states(&before)
        {
            self.contacts.report_soon(now);
        }
        if self.own.status != before.status
            || has_new_order
            || self.own.members != before.members
            || self.own.member_endpoints != before.member_endpoints
        {
            self.serial += 1;
            self.push_repeats_left = PUSH_REPEATS;
            self.push(now, false);
        }
    }

    /// Spreads a new order to pause, and notes its begin and its end in the journal.
    pub(super) fn follow_pause(&mut self, now: Instant) {
        let pause = *self.pause.borrow();
        let (order, left) = (pause.order(now), pause.left(now));
        let is_new = order.rank() != self.own.pause.rank();
        let [age, length] = [order.age_s, order.lasts_s].map(|s| Duration::from_secs(s.into()));
        let given = now.checked_sub(age).unwrap_or(now);
        let sight = match left {
            Some(_) if is_new || !self.is_paused => Some((given, Sight::Paused(length))),
            None if self.is_paused && order.generation > 0 && order.lasts_s == 0 => {
                Some((given, Sight::Resumed))
            }
            None if self.is_paused && is_new => Some((now, Sight::Overruled)),
            None if self.is_paused => Some((now, Sight::PauseExpired)),
            _ => None,
        };
        self.is_paused = left.is_some();
        if let Some((at, sight)) = sight {
            self.see(at, None, sight);
            self.journalled_order = Some(order.generation);
        }
        // The giver's record can arrive after its order.
        if self.journalled_order == Some(order.generation)
            && let Some(giver) = self.owner_of(|endpoint| endpoint.tag().0 == pause.giver)
        {
            self.journal.attribute_order(giver.name.clone());
            self.journalled_order = None;
        }
        if is_new {
            self.change_record(now, |own| own.pause = order);
        }
    }

    pub(super) fn see(&mut self, at: Instant, endpoint: Option<Endpoint>, sight: Sight) {
        if sight == Sight::Ready {
            self.actions.end(self.first_address(endpoint));
        }
        if self.own.is_control_plane() {
            self.journal
                .see(at, &self.own, endpoint, self.name_of(endpoint), sight);
        }
    }

    /// Changes this node's actions, and reports them soon.
    pub(super) fn act(&mut self, now: Instant, change: impl FnOnce(&mut Actions)) {
        let before = self.actions.revision;
        change(&mut self.actions);
        self.contacts.report_soon(now);
        if self.own.is_control_plane() {
            for action in self.actions.since(now, before) {
                let server = self.name_of(action.subject.endpoint);
                self.journal.add(now, &self.own, true, server, &action);
            }
        }
    }

    /// The record of the control-plane node that announces such an endpoint.
    fn owner_of(&self, is_wanted: impl Fn(&Endpoint) -> bool) -> Option<&Record> {
        let members = self
            .contacts
            .members()
            .map(|member| &member.sighting.record);
        let mut all = [&self.own].into_iter().chain(members);
        all.find(|record| record.endpoints.iter().any(&is_wanted))
    }

    /// In actions, one address stands for all those of an apiserver.
    pub(super) fn first_address(&self, endpoint: Option<Endpoint>) -> Option<Endpoint> {
        let owner = self.owner_of(|own| Some(*own) == endpoint);
        owner.map_or(endpoint, |record| record.endpoints.first().copied())
    }

    /// The name of the node that announces this endpoint, or did so, or else its address.
    fn name_of(&self, endpoint: Option<Endpoint>) -> String {
        let Some(endpoint) = endpoint else {
            return String::new();
        };
        let owner = self.owner_of(|own| *own == endpoint);
        let name = owner.map(|record| record.name.as_str());
        name.or_else(|| self.journal.former_name(endpoint))
            .map_or_else(|| endpoint.to_string(), str::to_owned)
    }

    pub(super) fn set_keyring(&mut self, now: Instant, keyring: &Keyring) {
        if keyring.key_ids() != self.own.keys {
            info!(keys = list(keyring.key_ids()), "gossip keys changed");
        }
        self.cipher = Cipher::new(keyring, &self.cluster);
        self.change_record(now, |own| {
            own.keys = keyring.key_ids();
            own.has_signing_keyring = keyring.can_sign();
        });
    }

    /// Updates the list of other live control-plane nodes, and contacts the new ones.
    pub(super) fn set_members(&mut self, now: Instant, mut members: Vec<SocketAddr>) {
        let count = members.len() + 1;
        members.truncate(MAX_MEMBERS);
        if count > MAX_MEMBERS + 1 && members != self.own.members {
            warn!(
                count,
                "too many control-plane nodes gossip: some may be known only from the Service's list"
            );
        }
        self.contacts
            .handle_members(now, &self.own.members, &members);
        self.change_record(now, |own| own.members = members);
    }

    /// Sets the figures that the next answers and pushes carry.
    pub(super) fn set_cpu(&mut self, cpu: Option<Cpu>) {
        self.own.cpu = cpu;
    }

    /// Pushes the record without repeats, because the next push follows soon.
    pub(super) fn push_once(&mut self, now: Instant) {
        self.serial += 1;
        self.push(now, false);
    }

    /// Also reports the actions that have no answer yet, and logs the events that have not settled.
    pub(super) fn push_last(&mut self, now: Instant) {
        self.journal.log(now, Duration::ZERO);
        self.contacts.report_now(now, self.actions.revision);
        self.serial += 1;
        self.push(now, true);
    }

    /// Adds the anti-replay header to `body`, and queues it for sending. `body` is a report, or a
    /// message of chitchat.
    pub(super) fn request(&mut self, to: SocketAddr, kind: Kind, body: Vec<u8>) {
        let plaintext = self.jar.request(to, kind, body);
        self.queue(to, kind, &plaintext);
    }

    /// All datagrams that must be sent now.
    pub(super) fn take_transmits(&mut self, now: Instant) -> Vec<Transmit> {
        for (to, nonce, known) in self.contacts.take_due(self.actions.revision) {
            let mut report = Report {
                nonce,
                interval_s: u8::try_from(self.contacts.interval.as_secs()).unwrap_or(u8::MAX),
                record: self.own.clone().unsigned_part(),
            };
            if let Some(revision) = known {
                report.record.actions = self.actions.since(now, revision);
            }
            self.request(to, Kind::Report, message::encode_short(&report));
        }
        std::mem::take(&mut self.outbox)
    }

    pub(super) fn news(&self, now: Instant) -> News {
        let mut news = News {
            cluster_size: self.cluster_size(now),
            addresses: self
                .contacts
                .members()
                .map(|member| member.sighting.address)
                .collect(),
            ..News::default()
        };
        let addressable = |endpoints: &[Endpoint]| {
            let all = endpoints.iter().copied();
            all.filter(|endpoint| is_addressable(*endpoint, self.allows_loopback))
                .collect::<Vec<_>>()
        };
        for member in self.contacts.live(now) {
            let record = &member.sighting.record;
            let reached = record
                .observations
                .iter()
                .filter(|observation| observation.state != HealthState::Down);
            news.records.push(MemberRecord {
                status: record.status,
                cpu: record.cpu,
                reason: record.reason.clone(),
                endpoints: addressable(&record.endpoints),
                member_endpoints: addressable(&record.member_endpoints),
                round_trips: reached
                    .filter_map(|observation| Some((observation.endpoint, observation.rtt?)))
                    .collect(),
            });
        }
        news
    }

    pub(super) fn survey(&self, now: Instant) -> Survey<'_> {
        let members = self.contacts.members().map(|member| &member.sighting);
        let interval = interval_for(self.cluster_size(now));
        Survey {
            own: &self.own,
            peers: peers::distinct(now, &self.own, members.chain(self.reporters.workers())),
            is_starting: now < self.started + interval + STARTING_MARGIN,
            is_paused: self.is_paused,
            left_as_slow: self.journal.left_as_slow(now),
            isolation: self.isolation.current(),
        }
    }

    /// The number of live nodes. Workers, and control-plane nodes that have just started, rely on
    /// the counts that control-plane nodes report.
    fn cluster_size(&self, now: Instant) -> u32 {
        let told = self.contacts.live(now).map(|member| member.cluster_size);
        if self.own.is_control_plane() && now >= self.started + MAX_INTERVAL {
            return self.live_nodes;
        }
        told.fold(self.live_nodes, u32::max)
    }

    fn handle_request(
        &mut self,
        now: Instant,
        from: SocketAddr,
        at: Option<IpAddr>,
        opened: &Opened,
    ) -> Result<Option<Vec<u8>>, DropReason> {
        let (header, body) = Header::split(&opened.plaintext).ok_or(DropReason::Malformed)?;
        if !self.issuer.has_cookie(now, from, header) {
            let retry = self.issuer.retry(now, from, header).join(&[]);
            return self.answer(opened.key, Kind::Retry, &retry);
        }
        self.issuer.admit(from, header)?;
        if opened.kind == Kind::Chitchat {
            self.for_chitchat.push((from, body.to_vec()));
            return Ok(None);
        }

        let report = message::decode::<Report>(body).filter(|report| report.record.is_valid());
        let mut report = report.ok_or(DropReason::Malformed)?;
        let nonce = report.nonce;
        // This node has received its own message, for example because it is one of the seeds.
        // Remember that the address to which it sent the message leads back to this node.
        if report.record.instance == self.own.instance {
            let contact = self
                .contacts
                .asked_with(nonce)
                .ok_or(DropReason::Replayed)?;
            self.contacts.mark_alias(contact);
            return Ok(None);
        }
        if !self.own.is_control_plane() {
            // This node is a worker. If the sender is a control-plane node, add it as a contact.
            // The sender may have this worker as its only seed, so no other node may know of it
            // yet.
            if report.record.is_control_plane() {
                self.contacts.add(now, [&from]);
            }
            let mut known = Vec::from_iter(self.contacts.members());
            known.sort_by_key(|Member { sighting, .. }| !sighting.is_live(now));
            let addresses = known.iter().map(|member| member.sighting.address);
            let members = addresses.take(MAX_MEMBERS).collect();
            let referral = message::encode(&Referral { nonce, members });
            return self.answer(opened.key, Kind::Referral, &referral);
        }

        let mut actions = std::mem::take(&mut report.record.actions);
        // Only this node can say whom it hears.
        actions.retain(|action| !action.subject.kind.is_about_silence());
        for action in actions {
            let server = self.name_of(action.subject.endpoint);
            self.journal
                .add(now, &report.record, false, server, &action);
        }
        self.reporters.insert(now, from, at, report)?;
        let update = Update {
            nonce: Some(nonce),
            ..self.update(now)
        };
        self.answer(opened.key, Kind::Update, &message::encode_short(&update))
    }

    fn handle_retry(&mut self, from: SocketAddr, opened: &Opened) -> Result<(), DropReason> {
        let (retry, _) = Header::split(&opened.plaintext).ok_or(DropReason::Malformed)?;
        let (kind, plaintext) = self
            .jar
            .handle_retry(from, retry)
            .ok_or(DropReason::Replayed)?;
        self.queue(from, kind, &plaintext);
        Ok(())
    }

    fn handle_referral(&mut self, now: Instant, opened: &Opened) -> Result<(), DropReason> {
        let referral: Referral = message::decode(&opened.plaintext).ok_or(DropReason::Malformed)?;
        let contact = self
            .contacts
            .asked_with(referral.nonce)
            .ok_or(DropReason::Replayed)?;
        self.contacts.handle_referral(now, contact, &referral);
        Ok(())
    }

    /// Applies a control-plane node's signed update. The signature is checked last, as it is
    /// costly.
    fn handle_update(&mut self, now: Instant, opened: &Opened) -> Result<(), DropReason> {
        let update = message::decode::<Update>(&opened.plaintext)
            .filter(|update| update.record.is_valid())
            .ok_or(DropReason::Malformed)?;
        let (order, is_estimate) = (update.record.pause, update.record.is_pause_estimate);
        let giver = update.record.pause_giver;
        if let Some(nonce) = update.nonce {
            let contact = self
                .contacts
                .asked_with(nonce)
                .ok_or(DropReason::Replayed)?;
            self.cipher.verify(opened)?;
            self.contacts.handle_answer(now, contact, update);
        } else if let Some(contact) = self.contacts.updated_by(now, &update) {
            self.cipher.verify(opened)?;
            self.contacts.handle_push(now, contact, update);
        } else {
            return Ok(());
        }
        let is_news = self.pause.send_if_modified(|pause| {
            let is_news = pause.adopt(now, order, is_estimate);
            pause.attribute(order, giver);
            is_news
        });
        if is_news {
            self.follow_pause(now);
        }
        Ok(())
    }

    fn update(&self, now: Instant) -> Update {
        let pause = *self.pause.borrow();
        Update {
            serial: self.serial,
            cluster_size: self.live_nodes,
            record: Record {
                pause: pause.order(now),
                is_pause_estimate: pause.is_estimate(),
                pause_giver: pause.giver,
                ..self.own.clone()
            },
            ..Update::default()
        }
    }

    /// Sends this node's signed state, unsolicited, to all live nodes that gossip with it.
    /// `is_last` tells them that this agent is stopping.
    fn push(&mut self, now: Instant, is_last: bool) {
        let update = Update {
            is_last,
            ..self.update(now)
        };
        let Ok(datagram) = self
            .cipher
            .seal(None, Kind::Update, &message::encode_short(&update))
        else {
            return;
        };
        for (source, to) in self.reporters.flows(now) {
            self.outbox.push(Transmit {
                source,
                to,
                datagram: datagram.clone(),
            });
        }
    }

    /// Encrypts a reply with the request's key, so that the requester can read it during a key
    /// rotation.
    fn answer(&self, key: KeyId, kind: Kind, body: &[u8]) -> Result<Option<Vec<u8>>, DropReason> {
        self.cipher.seal(Some(key), kind, body).map(Some)
    }

    fn queue(&mut self, to: SocketAddr, kind: Kind, plaintext: &[u8]) {
        match self.cipher.seal(None, kind, plaintext) {
            Ok(datagram) => self.outbox.push(Transmit {
                source: None,
                to,
                datagram,
            }),
            Err(reason) => self.stats.count_drop(reason),
        }
    }
}

/// Whether a gossiped endpoint may be probed. Rejects addresses that lead to the probing node
/// itself or to a cloud metadata service. The engine applies `allow-cidrs`.
fn is_addressable(endpoint: Endpoint, allows_loopback: bool) -> bool {
    let (ip, port) = (endpoint.addr().ip(), endpoint.addr().port());
    let is_special = match ip {
        // Reject 0.0.0.0/8 (RFC 1122): on Linux, 0.0.0.0 connects to the local machine.
        IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unspecified() || v6.is_unicast_link_local(),
    };
    port != 0 && !is_special && !ip.is_multicast() && (allows_loopback || !ip.is_loopback())
}
