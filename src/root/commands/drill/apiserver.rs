//! Prepares the drill that cuts one apiserver, and times its failover.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;

use crate::admin::Status;
use crate::admin::status::RedirectState;
use crate::config::Config;

/// A leader gives up after this many seconds (`RenewDeadline` of Kubernetes' own controllers).
const RENEW_DEADLINE_S: f64 = 10.0;

/// The apiserver to cut: `wanted`, or the one with most of this node's connections. Fails if its clients
/// could not fail over.
pub(super) fn choose(
    config: &Config,
    status: &Status,
    wanted: Option<SocketAddr>,
) -> Result<SocketAddr> {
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
    let candidates = ready
        .iter()
        .filter(|upstream| listed.contains(&upstream.endpoint.addr()));
    let busiest = candidates.max_by_key(|upstream| upstream.connections);
    let address = wanted
        .or(busiest.map(|upstream| upstream.endpoint.addr()))
        .context("no ready apiserver is listed in this node's configuration; name one with --apiserver ADDRESS:PORT")?;
    ensure!(
        ready
            .iter()
            .any(|upstream| upstream.endpoint.addr() == address),
        "{address} is not a ready apiserver; see `prismesh status`"
    );
    ensure!(
        ready
            .iter()
            .any(|upstream| upstream.endpoint.addr() != address && upstream.eligible),
        "{address} is the only ready apiserver, so its clients have nowhere else to go"
    );
    Ok(address)
}

/// What the agent has shown of a failover so far.
#[derive(Debug, Default, Serialize)]
pub(super) struct Failover {
    /// The connections through the agent that the apiserver had at the start.
    pub(super) connections: u32,
    on_node: Resets,
    /// [`None`] without `--pods`.
    in_pods: Option<Resets>,
    #[serde(skip)]
    earlier_in_pods: u64,
}

#[derive(Debug, Default, Serialize)]
struct Resets {
    count: u64,
    /// The seconds from the cut until the last one.
    took_s: Option<f64>,
}

impl Resets {
    fn update(&mut self, count: u64, elapsed: Duration) {
        if count > self.count {
            self.count = count;
            self.took_s = Some(elapsed.as_secs_f64());
        }
    }

    fn describe(&self, clients: &str) -> String {
        match (self.count, self.took_s) {
            (1, Some(seconds)) => {
                format!("{clients}: 1 connection has left it, after {seconds:.1} s")
            }
            (count, Some(seconds)) => format!(
                "{clients}: {count} connections have left it, the last after {seconds:.1} s"
            ),
            (_, None) => format!("{clients}: no connection has left it"),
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

    /// Fails if controllers could have lost their leases.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(
            self.connections == 0 || self.on_node.count > 0,
            "no connection through the agent has left the apiserver. Those without HTTP/2 stay for 30 s"
        );
        let mut times = self
            .in_pods
            .iter()
            .chain([&self.on_node])
            .filter_map(|resets| resets.took_s);
        ensure!(
            times.all(|seconds| seconds < RENEW_DEADLINE_S),
            "the failover has taken more than the {RENEW_DEADLINE_S} s that a controller has for its lease"
        );
        Ok(())
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let in_pods = self.in_pods.as_ref().map(|resets| resets.describe("pods"));
        vec![
            self.on_node.describe("host-network clients"),
            in_pods.unwrap_or("pods: not cut, because --pods is off".to_owned()),
        ]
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
        assert_eq!(choose(&config, &status, Some(at(3))).unwrap(), at(3));
        let refusal =
            |status: &Status, wanted| choose(&config, status, wanted).unwrap_err().to_string();
        assert!(refusal(&status, Some(at(4))).contains("not a ready apiserver"));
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
        for second in [6, 12] {
            failover.update(at(1), &status([1, 1, 1], 8), Duration::from_secs(second));
        }
        failover.check().unwrap();
        let expected = [
            "host-network clients: 2 connections have left it, the last after 6.0 s",
            "pods: 1 connection has left it, after 6.0 s",
        ];
        assert_eq!(failover.lines(), expected);
        failover.update(at(1), &status([1, 1, 1], 9), Duration::from_secs(13));
        assert!(failover.check().is_err());
    }
}
