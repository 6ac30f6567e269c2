//! `prismesh drain` and `prismesh undrain`: empty the apiserver of a node, and use it again.
//!
//! The drain is signed here with the full keyring and handed to the local agent, which distributes
//! it. What is signed comes from the command line, the configuration and an earlier drain whose
//! signature this command has verified. The rest of the agent's status can only make the command
//! refuse.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use tokio::time::{Instant, sleep};

use crate::admin::Status;
use crate::admin::status::{DrainStatus, UpstreamStatus};
use crate::agent::runtime::runtime;
use crate::engine::Source;
use crate::engine::event::{HealthState, Role};
use crate::engine::policy::MOVE_TIMEOUT;
use crate::gossip::KeyId;
use crate::gossip::wire::{self, Item};
use crate::report::output::{Failure, Text, print};
use crate::report::table::seconds;
use crate::root::signing::{Signer, SigningOptions};
use crate::world::{WallClock as _, real};

/// The cluster's count of connections is current this long after a drain began, and
/// [`COUNT_DELAY_PER_NODE`] later for each node.
const COUNT_DELAY: Duration = Duration::from_secs(4);
const COUNT_DELAY_PER_NODE: Duration = Duration::from_millis(1);

const NOT_MOVED: &str = "Not moved: clients that do not use prismesh, such as those of the load balancer, \
    and the node's own kubelet, scheduler and controller manager; established connections of pods; connections \
    that prismesh forwards to the load balancer; connections without HTTP/2, such as `kubectl exec`.";

#[derive(Debug, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    target: Target,

    /// When the drain ends by itself, such as 90s, 30m or 1h30m
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = seconds)]
    seconds: u32,

    /// How long to wait for the connections to move. The drain goes on afterwards
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = seconds)]
    timeout: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The name of the control-plane node [default: this node]
    node: Option<String>,

    #[command(flatten)]
    signing: SigningOptions,
}

/// What both commands need before they sign.
struct Context {
    name: String,
    signer: Signer,
    status: Status,
}

impl Drain {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        if self.seconds == 0 {
            return Err(
                anyhow!("--for must be at least 1s; `prismesh undrain` ends a drain").into(),
            );
        }
        runtime()?.block_on(async {
            let context = self.target.context().await?;
            check_drain(&context.status, &context.name)?;
            let last = context.last_drain()?.map_or(0, |(last, _)| last.number);
            let next = last
                .checked_add(1)
                .context("the last drain has the highest number; rotate the keys")?;
            let drain = wire::Drain {
                name: context.name.clone(),
                // The time of day only makes up for an agent that lacks the last drain.
                number: next.max(real::SystemClock.unix_millis()),
                seconds: self.seconds,
            };
            let key = context.signer.keyring.primary().id();
            self.target.send(&context, drain, key).await?;
            Text::from(format!(
                "{name} is drained for {} s, or until `prismesh undrain {name}`.\n{NOT_MOVED}",
                self.seconds,
                name = context.name
            ))
            .print()?;
            self.wait(&context).await
        })
    }

    /// Prints the cluster's connections to the node until none is left, none moves any more, or the
    /// timeout is over.
    async fn wait(&self, context: &Context) -> Result<(), Failure> {
        let began = Instant::now();
        let (mut last_line, mut last_change) = (String::new(), began);
        let count_delay = COUNT_DELAY + COUNT_DELAY_PER_NODE * context.status.cluster_size;
        while began.elapsed().as_secs() < self.timeout.into()
            && last_change.elapsed() < MOVE_TIMEOUT + count_delay
        {
            sleep(Duration::from_secs(1)).await;
            let line = match self.target.signing.agent.client().status().await {
                Ok(status) => {
                    let connections = match held(&status.parsed, &context.name) {
                        Some(drain) if drain.seconds_left > 0 => drain.connections,
                        _ => return Err(anyhow!("the drain has ended meanwhile").into()),
                    };
                    match connections {
                        // Some nodes may not have reported their connections yet.
                        0 if began.elapsed() < count_delay => continue,
                        0 => return print("No connection of prismesh is left.\n"),
                        left => format!("Connections left: {left}\n"),
                    }
                }
                // The agent may be restarting, which does not end the drain.
                Err(error) => format!("The connections cannot be counted: {error}\n"),
            };
            if line != last_line {
                print(&line)?;
                (last_line, last_change) = (line, Instant::now());
            }
        }
        print("Stopped waiting. The drain goes on: see `prismesh status`.\n")
    }
}

impl Target {
    pub(crate) fn undrain(self) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let context = self.context().await?;
            let name = &context.name;
            let Some((last, key)) = context.last_drain()?.filter(|(last, _)| last.seconds > 0)
            else {
                check_node(&context.status, &context.name)?;
                return print(&format!("{name} is not drained.\n"));
            };
            self.send(&context, wire::Drain { seconds: 0, ..last }, key)
                .await?;
            print(&format!("{name} is no longer drained.\n"))
        })
    }

    async fn context(&self) -> Result<Context, Failure> {
        let (signer, status) = self.signing.signer().await?;
        let name = (self.node.clone().or(signer.node.clone()))
            .context("this machine has no name: give the name of the node")?;
        Ok(Context {
            name,
            signer,
            status,
        })
    }

    async fn send(&self, context: &Context, drain: wire::Drain, key: KeyId) -> Result<(), Failure> {
        let signed = Item::Drain(drain)
            .sign_with(key, &context.signer.keyring, &context.signer.cluster)
            .context("cannot sign the drain")?;
        self.signing
            .agent
            .client()
            .post("drain", &signed.bytes)
            .await
    }
}

impl Context {
    /// The node's last drain, ended or not, and the key that signed it.
    fn last_drain(&self) -> anyhow::Result<Option<(wire::Drain, KeyId)>> {
        let Some(held) = held(&self.status, &self.name) else {
            return Ok(None);
        };
        let signed = self
            .signer
            .verify(&held.item)
            .context("cannot verify the last drain that the agent holds")?;
        match signed.item {
            Item::Drain(drain) if drain.name == self.name => Ok(Some((drain, signed.key))),
            _ => bail!("the agent has returned something else than the last drain of this node"),
        }
    }
}

fn held<'s>(status: &'s Status, name: &str) -> Option<&'s DrainStatus> {
    status.drains.iter().find(|drain| drain.name == name)
}

/// Fails unless the agent knows a control-plane node of this name.
fn check_node(status: &Status, name: &str) -> anyhow::Result<()> {
    let mut names = Vec::new();
    for peer in &status.peers {
        if peer.role == Role::ControlPlane {
            names.push(peer.name.as_str());
        }
    }
    if status.role == Role::ControlPlane {
        names.push(&status.node);
    }
    if !names.contains(&name) {
        bail!(
            "{name} is no control-plane node. The agent knows these: [{}]",
            names.join(", ")
        );
    }
    Ok(())
}

/// Fails if a drain of the node would not reach the other nodes, or leave them no apiserver.
fn check_drain(status: &Status, name: &str) -> anyhow::Result<()> {
    check_node(status, name)?;
    if !has_other_apiserver(status, name) {
        bail!(
            "no other apiserver is ready and not drained, so {name} cannot be drained; see `prismesh status`"
        );
    }
    if status.isolated {
        bail!(
            "this node is isolated, so the drain would reach no other node; run this on another control-plane node"
        );
    }
    Ok(())
}

/// Whether an apiserver of another node can take the clients of the node `name`.
fn has_other_apiserver(status: &Status, name: &str) -> bool {
    let (targets, others): (Vec<_>, Vec<_>) = status
        .upstreams
        .iter()
        .partition(|upstream| belongs_to(status, upstream, name));
    // An apiserver that answers 403 may still be starting. Without anonymous access all answer 401.
    let needs_200 = targets
        .iter()
        .any(|target| target.can_serve() && !target.readiness_unknown);
    let has_list = status
        .upstreams
        .iter()
        .any(|one| one.sources.contains(&Source::Service));
    for other in others {
        if other.drained || (needs_200 && other.readiness_unknown) {
            continue;
        }
        let is_direct = other.sources.iter().any(|source| match source {
            Source::Local | Source::Static | Source::Service => true,
            // No node moves clients to an address that the Service does not list.
            Source::Gossip => !has_list,
            // A load balancer may lead to the drained apiserver.
            Source::LoadBalancer | Source::Cache => false,
        });
        if is_direct && other.state == HealthState::Ready && other.can_serve() {
            return true;
        }
    }
    false
}

fn belongs_to(status: &Status, upstream: &UpstreamStatus, node: &str) -> bool {
    if node == status.node && upstream.sources.contains(&Source::Local) {
        return true;
    }
    status
        .peers
        .iter()
        .any(|peer| peer.name == node && peer.endpoints.contains(&upstream.endpoint))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;
    use crate::admin::PeerStatus;
    use crate::gossip::Keyring;
    use crate::report::admin::testing;

    fn upstream(host: u8, source: Source) -> UpstreamStatus {
        UpstreamStatus {
            sources: vec![source],
            ..testing::upstream(
                SocketAddr::from(([10, 0, 0, host], 6443)).into(),
                HealthState::Ready,
            )
        }
    }

    /// The control-plane node `me`, which knows `cp-2`, a worker and a load balancer.
    fn status() -> Status {
        let upstreams = vec![
            upstream(1, Source::Local),
            upstream(2, Source::Gossip),
            upstream(9, Source::LoadBalancer),
        ];
        let other = PeerStatus {
            endpoints: vec![upstreams[1].endpoint],
            ..testing::peer("cp-2", Role::ControlPlane)
        };
        Status {
            role: Role::ControlPlane,
            upstreams,
            ..testing::status(vec![other, testing::peer("w", Role::Worker)])
        }
    }

    #[test]
    fn the_last_ready_apiserver_is_not_drained() {
        for (name, other) in [("me", 1), ("cp-2", 0)] {
            check_drain(&status(), name).unwrap();
            let changes: [fn(&mut UpstreamStatus); 4] = [
                |other| other.readiness_unknown = true,
                |other| other.state = HealthState::NotReady,
                |other| other.drained = true,
                |other| other.eligible = false,
            ];
            for change in changes {
                let mut status = status();
                change(&mut status.upstreams[other]);
                let error = check_drain(&status, name).unwrap_err().to_string();
                assert!(error.starts_with("no other apiserver"), "{error}");
            }
        }
    }

    #[test]
    fn an_unlisted_apiserver_cannot_take_the_clients() {
        let mut status = status();
        status.upstreams[0].sources.push(Source::Service);
        assert!(check_drain(&status, "me").is_err());
        status.upstreams[1].sources = vec![Source::Service];
        check_drain(&status, "me").unwrap();
    }

    #[test]
    fn only_control_plane_nodes_are_drained_and_only_with_gossip() {
        for name in ["w", "cp-9", "id-cp-2"] {
            let error = check_drain(&status(), name).unwrap_err().to_string();
            assert!(error.ends_with("[cp-2, me]"), "{error}");
        }
        let isolated = Status {
            isolated: true,
            ..status()
        };
        assert!(check_drain(&isolated, "me").is_err());
    }

    #[test]
    fn the_last_drain_counts_only_with_its_signature_and_name() {
        let keyring = Keyring::random();
        let last = |name: &str, signed_by: &Keyring| {
            let drain = wire::Drain {
                name: name.to_owned(),
                number: 7,
                seconds: 9,
            };
            let item = STANDARD.encode(Item::Drain(drain).sign(signed_by, "c").unwrap().bytes);
            let drains = vec![DrainStatus {
                name: "cp-2".to_owned(),
                seconds_left: 9,
                connections: 0,
                item,
            }];
            let context = Context {
                name: "cp-2".to_owned(),
                signer: Signer {
                    keyring: keyring.clone(),
                    cluster: "c".to_owned(),
                    node: None,
                },
                status: Status { drains, ..status() },
            };
            context.last_drain().ok().map(|last| last.unwrap().0.number)
        };
        assert_eq!(last("cp-2", &keyring), Some(7));
        assert_eq!(last("cp-2", &Keyring::random()), None);
        assert_eq!(last("cp-1", &keyring), None);
    }

    #[test]
    fn a_duration_needs_a_unit_and_must_not_overflow() {
        assert_eq!(
            ["0s", "90s", "30m", "2h", "1h30m"].map(seconds),
            [0, 90, 1_800, 7_200, 5_400].map(Ok)
        );
        for text in [
            "",
            "5",
            "h",
            "-1s",
            "1.5s",
            "500ms",
            "4294967295m",
            "1h30",
            "4294967295s1s",
            "1hm",
        ] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
