//! Prepares the drill that cuts one apiserver, and times its failover.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

use crate::admin::Status;
use crate::admin::status::RedirectState;
use crate::config::Config;
use crate::report::status::node_of;

/// A leader gives up after this many seconds (`RenewDeadline` of Kubernetes' own controllers).
const RENEW_DEADLINE_S: f64 = 10.0;

/// The apiserver to cut: the one with the address or the node's name `wanted`, or the one with most of this
/// node's connections. Fails if its clients could not fail over.
pub(super) fn choose(config: &Config, status: &Status, wanted: Option<&str>) -> Result<SocketAddr> {
    let holds_vip = status
        .redirects
        .iter()
        .any(|redirect| redirect.state == RedirectState::Local);
    ensure!(
        !config.is_control_plane() && !holds_vip,
        "other nodes depend on this one; run the drill on a worker that has no VIP"
    );
    ensure!(
        config.evict && status.paused_s.is_none(),
        "this node resets no connections now, so its controllers would lose their leases; \
         end the pause, or remove `evict: false`"
    );
    let mut ready = Vec::from_iter(&status.upstreams);
    ready.retain(|upstream| upstream.is_usable() && status.is_apiserver(upstream.endpoint.addr()));
    let listed = config.all_service_endpoints();
    let is_wanted = |address: SocketAddr| match wanted {
        Some(text) if text.parse() == Ok(address) || text.parse() == Ok(address.ip()) => true,
        Some(name) => {
            listed.contains(&address) && node_of(status, address).is_some_and(|node| node == name)
        }
        None => listed.contains(&address),
    };
    let address = ready
        .iter()
        .filter(|upstream| is_wanted(upstream.endpoint.addr()))
        .max_by_key(|upstream| upstream.connections)
        .map(|upstream| upstream.endpoint.addr())
        .with_context(|| match wanted {
            Some(text) => format!("{text} is not a ready apiserver; see `prismesh status`"),
            None => {
                "this node's configuration lists no ready apiserver; give --apiserver an address"
                    .to_owned()
            }
        })?;
    let node = node_of(status, address);
    let is_another = |other| other != address && (node.is_none() || node_of(status, other) != node);
    ensure!(
        ready
            .iter()
            .any(|upstream| upstream.eligible && is_another(upstream.endpoint.addr())),
        "{address} is the only ready apiserver, so its clients have nowhere else to go"
    );
    Ok(address)
}

/// What the agent has shown of a failover so far.
#[derive(Debug, Default, Serialize)]
pub(super) struct Failover {
    /// The connections through the agent that the apiserver had at the start.
    pub(super) connections: u32,
    /// Those of them that have ended, in time for a leader and later.
    on_node: Resets,
    /// [`None`] without `--pods`.
    in_pods: Option<Resets>,
    #[serde(skip)]
    earlier_in_pods: u64,
}

#[derive(Debug, Default, Serialize)]
struct Resets {
    /// How many came within [`RENEW_DEADLINE_S`].
    in_time: u64,
    /// The seconds from the cut until the last of those.
    took_s: Option<f64>,
    late: u64,
}

impl Resets {
    fn update(&mut self, count: u64, elapsed: Duration) {
        if elapsed.as_secs_f64() >= RENEW_DEADLINE_S {
            self.late = self.late.max(count.saturating_sub(self.in_time));
        } else if count > self.in_time {
            self.in_time = count;
            self.took_s = Some(elapsed.as_secs_f64());
        }
    }

    fn describe(&self) -> String {
        let in_time = match self.took_s {
            Some(seconds) => format!("{} within {seconds:.1} s", self.in_time),
            None => format!("none within {RENEW_DEADLINE_S} s"),
        };
        match self.late {
            0 => in_time,
            late => format!("{in_time}, {late} later"),
        }
    }
}

impl Failover {
    pub(super) fn new(address: SocketAddr, status: &Status) -> Failover {
        Failover {
            connections: status
                .upstream(address)
                .map_or(0, |upstream| upstream.connections),
            on_node: Resets::default(),
            in_pods: status.pods.as_ref().map(|_| Resets::default()),
            earlier_in_pods: status.pods.as_ref().map_or(0, |pods| pods.resets),
        }
    }

    pub(super) fn update(&mut self, address: SocketAddr, status: &Status, elapsed: Duration) {
        let now = Failover::new(address, status);
        self.on_node.update(
            self.connections.saturating_sub(now.connections).into(),
            elapsed,
        );
        if let Some(in_pods) = &mut self.in_pods {
            in_pods.update(
                now.earlier_in_pods.saturating_sub(self.earlier_in_pods),
                elapsed,
            );
        }
    }

    /// Fails if the failover came too late for a leader. Sessions stay on purpose, and the agent's status
    /// does not tell them from other connections. So some that stay fail no drill, and are only reported.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(
            self.connections == 0 || self.on_node.in_time > 0,
            "no connection through the agent has left the apiserver within the {RENEW_DEADLINE_S} s that a \
             controller has for its lease"
        );
        ensure!(
            self.in_pods
                .iter()
                .all(|resets| resets.in_time > 0 || resets.late == 0),
            "the pods were reset only after the {RENEW_DEADLINE_S} s that a controller has for its lease"
        );
        Ok(())
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let (all, on_node) = (self.connections, &self.on_node);
        let mut lines = vec![match all {
            0 => "host-network clients: none used it, so their failover is untested".to_owned(),
            _ => format!(
                "host-network connections that moved: {} (of {all})",
                on_node.describe()
            ),
        }];
        let stayed = u64::from(all).saturating_sub(on_node.in_time + on_node.late);
        if stayed > 0 {
            lines.push(format!(
                "{stayed} stayed, as connections without HTTP/2 do for 30 s"
            ));
        }
        lines.push(match &self.in_pods {
            Some(resets) if resets.in_time + resets.late == 0 => {
                "pods: no connection was reset, so their failover is untested".to_owned()
            }
            Some(resets) => format!("connections of pods that were reset: {}", resets.describe()),
            None => "pods: not cut, because --pods is off".to_owned(),
        });
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::PodStatus;
    use crate::config::Settings;
    use crate::engine::event::HealthState;
    use crate::engine::{Explanation, Source};

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 6443))
    }

    fn status(connections: [u32; 3], resets: u64) -> Status {
        let upstream = |(host, connections)| Explanation {
            connections,
            ..Explanation::example(at(host).into(), Source::Service, HealthState::Ready)
        };
        Status {
            upstreams: (1..).zip(connections).map(upstream).collect(),
            pods: Some(PodStatus {
                resets,
                ..PodStatus::default()
            }),
            ..crate::report::admin::testing::status(Vec::new())
        }
    }

    #[test]
    fn the_agent_cannot_choose_an_address_that_root_does_not_list() {
        let settings = Settings {
            cluster: Some("test".into()),
            gossip_listen: Some("off".into()),
            service_endpoints: Some(vec![at(1).to_string(), at(2).to_string()]),
            ..Settings::default()
        };
        let (config, mut status) = (settings.validate(None).unwrap(), status([2, 1, 9], 0));
        assert_eq!(choose(&config, &status, None).unwrap(), at(1));
        for wanted in ["10.0.0.3:6443", "10.0.0.3"] {
            assert_eq!(choose(&config, &status, Some(wanted)).unwrap(), at(3));
        }
        let refusal =
            |status: &Status, wanted| choose(&config, status, wanted).unwrap_err().to_string();
        assert!(refusal(&status, Some("10.0.0.4")).contains("not a ready apiserver"));
        status.upstreams.truncate(1);
        assert!(refusal(&status, None).contains("the only ready apiserver"));
        status.paused_s = Some(1.0);
        assert!(refusal(&status, None).contains("end the pause"));
    }

    #[test]
    fn a_failover_passes_only_within_a_leaders_deadline() {
        let mut failover = Failover::new(at(1), &status([3, 0, 0], 7));
        failover.update(at(1), &status([3, 0, 0], 7), Duration::from_secs(5));
        assert!(failover.check().is_err());
        failover.update(at(1), &status([2, 1, 0], 8), Duration::from_secs(6));
        failover.update(at(1), &status([1, 1, 1], 8), Duration::from_secs(15));
        failover.check().unwrap();
        let expected = [
            "host-network connections that moved: 1 within 6.0 s, 1 later (of 3)",
            "1 stayed, as connections without HTTP/2 do for 30 s",
            "connections of pods that were reset: 1 within 6.0 s",
        ];
        assert_eq!(failover.lines(), expected);

        for (before, after) in [(3, 7), (0, 8)] {
            let mut late = Failover::new(at(1), &status([before, 0, 0], 7));
            late.update(at(1), &status([0, 0, 3], after), Duration::from_secs(11));
            assert!(late.check().is_err(), "{late:?}");
        }
    }

    #[test]
    fn a_drill_without_clients_says_what_is_untested() {
        let lines = Failover::new(at(1), &status([0, 2, 0], 7)).lines();
        assert!(lines.len() == 2 && lines.iter().all(|line| line.ends_with("is untested")));
    }
}
