//! What the admin port serves: the state of all parts of the agent, read when a request asks for
//! it.

use std::net::IpAddr;

use tokio::time::Instant;

use super::cluster_view;
use crate::admin::cluster::{ClusterFinding, ClusterView};
use crate::admin::events::ClusterEvent;
use crate::admin::status::{PeerStatus, Status};
use crate::admin::{self, Unavailable};
use crate::agent::driver::Command;
use crate::agent::shared::SharedState;
use crate::config::Config;
use crate::engine::Moment;
use crate::engine::event::{HealthState, Role};
use crate::gossip::Gossip;
use crate::protection::verdict::Level;
use crate::support::metrics::Metrics;
use crate::support::panics;
use crate::support::text::duration;
use crate::world::BoxFuture;
use crate::world::real::ProcessStats;

/// As many as the page shows.
const EVENTS_IN_VIEW: usize = 8;

impl SharedState {
    /// Only a control-plane node hears all nodes.
    fn gossip_with_all_nodes(&self) -> Result<&Gossip, Unavailable> {
        let gossip = self.gossip.get().ok_or(Unavailable::NoGossip)?;
        if !self.config.load().is_control_plane() {
            let names = self.keys_and_peers().1.into_iter().map(|peer| peer.name);
            return Err(Unavailable::NotControlPlane(names.collect()));
        }
        Ok(gossip)
    }

    fn last_events(&self, count: usize) -> Result<Vec<ClusterEvent>, Unavailable> {
        let wall = self.world.wall.now();
        Ok(self.gossip_with_all_nodes()?.journal(|entries| {
            let last = &entries[entries.len().saturating_sub(count)..];
            last.iter()
                .map(|entry| ClusterEvent::of(entry, wall))
                .collect()
        }))
    }

    /// Returns the ids of this node's gossip keys, and the list of peers. Peers are sorted by role
    /// (control plane first), then by name.
    fn keys_and_peers(&self) -> (Vec<String>, Vec<PeerStatus>) {
        let Some(gossip) = self.gossip.get() else {
            return Default::default();
        };
        gossip.survey(|mut survey| {
            survey
                .peers
                .sort_by_key(|peer| (!peer.record.is_control_plane(), &peer.record.name));
            let keys = survey.own.keys.iter().map(ToString::to_string).collect();
            (keys, survey.peers.into_iter().map(Into::into).collect())
        })
    }
}

impl admin::Backend for SharedState {
    fn healthy(&self) -> BoxFuture<'_, Result<(), Unavailable>> {
        Box::pin(async {
            self.ask_driver(Command::Explain).await?;
            if self.proxy.is_responsive().await {
                Ok(())
            } else {
                Err(Unavailable::AcceptLoopStuck)
            }
        })
    }

    fn ready(&self) -> Result<(), Unavailable> {
        if self.config.load().is_managed() {
            // Once ready, the agent's pod stays ready. Otherwise an API outage would make all pods
            // unready, and block the rollout of a fix.
            match self.conditions.lock().not_yet_protected.clone() {
                Some(verdict) => Err(Unavailable::NotYetProtected(verdict)),
                None => Ok(()),
            }
        } else if self.routing.borrow().has_answering_upstream() {
            Ok(())
        } else {
            Err(Unavailable::NoUpstream)
        }
    }

    fn status(&self) -> BoxFuture<'_, Result<Status, Unavailable>> {
        Box::pin(async {
            let engine = self.engine_status().await?;
            let config = self.config.load();
            let verdict = self.verdict(&engine);
            let pods = self.conditions.lock().root.current_pods();
            // Refresh the verdict that gossip and `/readyz` publish, so that they agree with this
            // response.
            self.verdict_wanted.notify_one();
            let (keys, peers) = self.keys_and_peers();
            let (mut upstreams, proxy) = (engine.endpoints, self.proxy.stats());
            for upstream in &mut upstreams {
                if let Some(counts) = proxy.upstreams.get(&upstream.endpoint) {
                    // The engine's count can be some seconds old.
                    upstream.connections = counts.open;
                    upstream.http2_connections = counts.open_http2;
                    upstream.evictions = counts.evictions();
                }
                if upstream.state == HealthState::NotReady
                    && let Some(problem) = self.world.prober.validity_problem(upstream.endpoint)
                {
                    upstream.reason = problem;
                }
            }
            Ok(Status {
                node: config.node.clone(),
                role: role(&config),
                cluster: config.cluster.clone(),
                cluster_size: engine.cluster_size,
                version: env!("CARGO_PKG_VERSION").into(),
                listen: self.addresses.proxy.clone(),
                server_name: config.server_name.clone(),
                admin: self.addresses.admin,
                gossip: self
                    .gossip
                    .get()
                    .and_then(Gossip::advertised)
                    .or(self.addresses.gossip)
                    // If gossip started late, no bound address was recorded: use the configured
                    // one.
                    .or(self
                        .gossip
                        .get()
                        .and(config.gossip.as_ref())
                        .map(|gossip| gossip.listen.addr)),
                seeds: config
                    .gossip
                    .iter()
                    .flat_map(|gossip| &gossip.seeds)
                    .map(ToString::to_string)
                    .collect(),
                keys,
                isolated: self.gossip.get().and_then(Gossip::isolation).is_some(),
                started_s_ago: self.world.clock.now().since(Moment::START).as_secs_f64(),
                upstreams,
                peers,
                redirects: self.conditions.lock().redirects.clone(),
                pods,
                verdict,
                paused_s: self.paused_for().map(|left| left.as_secs_f64()),
                pause_generation: self.pause.borrow().order(Instant::now()).generation,
            })
        })
    }

    fn cluster(&self) -> BoxFuture<'_, Result<ClusterView, Unavailable>> {
        Box::pin(async {
            let (gossip, config) = (self.gossip_with_all_nodes()?, self.config.load_full());
            let engine = self.engine_status().await?;
            let verdict = self.verdict(&engine);
            gossip.set_verdict(verdict.level);
            let (timeline, now) = (self.timeline.lock(), self.world.clock.now());
            let mut view = gossip.survey(|survey| {
                cluster_view::build(&config.cluster, &survey, &engine.endpoints, &timeline, now)
            });
            // Gossip says that a node is degraded or unprotected, but not why. Add this node's
            // reason, which often applies to other nodes too.
            if verdict.level != Level::Protected {
                let text = format!("{} is {}", config.node, verdict.headline());
                view.findings.push(ClusterFinding::problem(text));
            }
            if let Some(shortage) = self.shortage(&engine) {
                view.findings.push(ClusterFinding::note(format!(
                    "Too little headroom: {shortage}"
                )));
            }
            if let Some(left) = self.paused_for() {
                let left = duration(left.as_secs_f64());
                let text =
                    format!("Resets are paused for {left} more; `prismesh resume` ends that");
                view.findings.insert(0, ClusterFinding::note(text));
            }
            view.events = self.last_events(EVENTS_IN_VIEW)?;
            view.events.reverse();
            view.events
                .iter_mut()
                .for_each(|event| event.nodes.summarise());
            Ok(view.judged())
        })
    }

    fn events(&self) -> Result<Vec<ClusterEvent>, Unavailable> {
        self.last_events(usize::MAX)
    }

    fn metrics(&self) -> BoxFuture<'_, Result<Metrics, Unavailable>> {
        Box::pin(async {
            // Export process metrics only from a real agent, recognised by its panic hook.
            // Simulated agents share one process, so the figures would mislead.
            let process = if panics::survived().is_some() {
                ProcessStats::read().await
            } else {
                None
            };
            Ok(self.collect(&self.engine_status().await?, process))
        })
    }

    fn node_name(&self) -> String {
        self.config.load().node.clone()
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        matches!(self.world.datagram.is_own_address(ip), Ok(true))
    }
}

pub(crate) fn role(config: &Config) -> Role {
    if config.apiservers.is_empty() {
        Role::Worker
    } else {
        Role::ControlPlane
    }
}
