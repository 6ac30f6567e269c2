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
        "other nodes depend on a control-plane node, and on the holder of a VIP; run the drill on a worker that has no VIP"
    );
    ensure!(
        config.evict,
        "resets are off, so this node's controllers would lose their leases; remove `evict: false`"
    );
    ensure!(
        status.paused_s.is_none(),
        "resets are paused, so this node's controllers would lose their leases; end the pause with `prismesh resume`"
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
    /// Those of them that the agent has reset, in time for a leader and later.
    on_node: Resets,
    /// [`None`] without `--pods`.
    in_pods: Option<Resets>,
    /// The connections with HTTP/2 that were still open at [`RENEW_DEADLINE_S`]; [`None`] until then.
    overdue: Option<u32>,
    #[serde(skip)]
    without_http2: u32,
    #[serde(skip)]
    earlier_on_node: u64,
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

    fn is_empty(&self) -> bool {
        self.in_time + self.late == 0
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
        let (connections, http2, evictions) = counts(address, status);
        Failover {
            connections,
            on_node: Resets::default(),
            in_pods: status.pods.as_ref().map(|_| Resets::default()),
            overdue: None,
            without_http2: connections.saturating_sub(http2),
            earlier_on_node: evictions,
            earlier_in_pods: status.pods.as_ref().map_or(0, |pods| pods.resets),
        }
    }

    pub(super) fn update(&mut self, address: SocketAddr, status: &Status, elapsed: Duration) {
        let (connections, http2, evictions) = counts(address, status);
        self.without_http2 = connections.saturating_sub(http2);
        if elapsed.as_secs_f64() >= RENEW_DEADLINE_S {
            self.overdue.get_or_insert(http2);
        }
        self.on_node
            .update(evictions.saturating_sub(self.earlier_on_node), elapsed);
        if let (Some(in_pods), Some(pods)) = (&mut self.in_pods, &status.pods) {
            in_pods.update(pods.resets.saturating_sub(self.earlier_in_pods), elapsed);
        }
    }

    /// Fails if the failover came too late for a leader. Connections without HTTP/2 stay on purpose, and are
    /// only reported.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(
            self.overdue == Some(0),
            "connections with HTTP/2 have stayed on the apiserver beyond the {RENEW_DEADLINE_S} s that a \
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

    /// Empty if the drill has ended before a failover was due.
    pub(super) fn lines(&self) -> Vec<String> {
        let Some(overdue) = self.overdue else {
            return Vec::new();
        };
        let mut lines = vec![if self.on_node.is_empty() && overdue == 0 {
            "host-network clients: none had to move, so their failover is untested".to_owned()
        } else {
            let moved = self.on_node.describe();
            format!("host-network connections that moved: {moved}")
        }];
        if self.without_http2 > 0 {
            lines.push(format!(
                "{} without HTTP/2 stayed, as such connections do for 30 s",
                self.without_http2
            ));
        }
        lines.push(match &self.in_pods {
            Some(resets) if resets.is_empty() => {
                "pods: no connection was reset, so their failover is untested".to_owned()
            }
            Some(resets) => format!("connections of pods that were reset: {}", resets.describe()),
            None => "pods: not cut, because --pods is off".to_owned(),
        });
        lines
    }
}

/// The connections to an apiserver, those of them with HTTP/2, and its evictions so far.
fn counts(address: SocketAddr, status: &Status) -> (u32, u32, u64) {
    status.upstream(address).map_or((0, 0, 0), |upstream| {
        (
            upstream.connections,
            upstream.http2_connections,
            upstream.evictions,
        )
    })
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

    /// Plays a drill. Each moment has its second, the first apiserver's connections with and without HTTP/2,
    /// and the resets so far on the node and in pods.
    fn drill(moments: &[(u64, [u32; 2], [u64; 2])]) -> Failover {
        let mut failover = None;
        for &(second, [http2, others], [on_node, in_pods]) in moments {
            let mut status = status([http2 + others, 0, 0], 7 + in_pods);
            status.upstreams[0].http2_connections = http2;
            status.upstreams[0].evictions = 5 + on_node;
            let failover = failover.get_or_insert_with(|| Failover::new(at(1), &status));
            failover.update(at(1), &status, Duration::from_secs(second));
        }
        failover.unwrap()
    }

    #[test]
    fn a_failover_passes_only_within_a_leaders_deadline() {
        let failover = drill(&[
            (0, [2, 1], [0, 0]),
            (6, [0, 1], [2, 1]),
            (15, [0, 1], [2, 2]),
        ]);
        failover.check().unwrap();
        let expected = [
            "host-network connections that moved: 2 within 6.0 s",
            "1 without HTTP/2 stayed, as such connections do for 30 s",
            "connections of pods that were reset: 1 within 6.0 s, 1 later",
        ];
        assert_eq!(failover.lines(), expected);

        let late_on_node = [
            (0, [2, 0], [0, 0]),
            (6, [1, 0], [1, 0]),
            (10, [1, 0], [1, 0]),
            (11, [0, 0], [2, 0]),
        ];
        assert!(drill(&late_on_node).check().is_err());
        let late_in_pods = [(0, [0, 0], [0, 0]), (11, [0, 0], [0, 1])];
        assert!(drill(&late_in_pods).check().is_err());
    }

    #[test]
    fn connections_that_their_clients_close_are_no_failover() {
        let paused = drill(&[
            (0, [4, 0], [0, 0]),
            (3, [1, 0], [0, 0]),
            (19, [1, 0], [0, 0]),
        ]);
        assert!(paused.check().is_err());
        assert!(paused.lines()[0].contains("moved: none"), "{paused:?}");
    }

    #[test]
    fn clients_that_no_failover_would_move_leave_it_untested() {
        for (before, after) in [([0, 3], [0, 3]), ([2, 0], [0, 0])] {
            let failover = drill(&[(0, before, [0, 0]), (3, after, [0, 0]), (19, after, [0, 0])]);
            failover.check().unwrap();
            assert!(failover.lines()[0].ends_with("is untested"), "{failover:?}");
        }
    }

    #[test]
    fn a_drill_that_ends_before_the_deadline_reports_no_failover() {
        let lines = drill(&[(0, [1, 1], [0, 0]), (2, [1, 1], [0, 0])]).lines();
        assert_eq!(lines, [""; 0]);
    }

    #[test]
    fn a_drill_without_clients_says_what_is_untested() {
        let lines = drill(&[(0, [0, 0], [0, 0]), (19, [0, 0], [0, 0])]).lines();
        assert!(lines.len() == 2 && lines.iter().all(|line| line.ends_with("is untested")));
    }
}
