//! Whether the other apiservers have the CPU for a failover, before one is needed. Only reports read this.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::engine::endpoint::Endpoint;
use crate::engine::explain::{Cores, Explanation};
use crate::engine::score::is_load_balancer;
use crate::engine::time::Moment;

/// A shortage is reported once it has lasted this long.
const WARNING_TIME: Duration = Duration::from_mins(10);
/// A busy cluster lacks figures now and then. So long a gap does not restart that time.
const LONGEST_GAP: Duration = Duration::from_mins(1);
/// The idle CPU that reopening one watch in time needs: see docs/reference/LIMITS.md.
const CORES_PER_WATCH: f64 = 0.001;
/// No agent can count watches. kubelet, kube-proxy and a CNI's agent have about this many on a small node.
const WATCHES_PER_NODE: f64 = 20.0;

/// The worst failover.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Headroom {
    /// The apiserver that fails.
    pub(crate) apiserver: Endpoint,
    /// What the others have left after they have taken its load and its reconnections. Negative if they lack CPU.
    pub(crate) cores: f64,
}

impl Headroom {
    /// [`None`] with fewer than two usable apiservers, or without the figures of one.
    pub(crate) fn of(endpoints: &[Explanation], nodes: u32) -> Option<Headroom> {
        let mut all: BTreeMap<Endpoint, Cores> = BTreeMap::new();
        for known in endpoints {
            if known.is_usable() && known.eligible && !is_load_balancer(&known.sources) {
                all.insert(known.apiserver.unwrap_or(known.endpoint), known.cpu?);
            }
        }
        if all.len() < 2 {
            return None;
        }
        let headroom = |cpu: &Cores| (cpu.used + cpu.spare - cpu.load).max(0.0);
        let total_headroom: f64 = all.values().map(headroom).sum();
        let total_load: f64 = all.values().map(|cpu| cpu.load).sum();
        let reconnections = f64::from(nodes) * WATCHES_PER_NODE * CORES_PER_WATCH;
        let after_failure = all.iter().map(|(apiserver, cpu)| {
            // The apiservers are taken to share the watches as they share the load.
            let share = cpu.load / total_load.max(f64::MIN_POSITIVE);
            Headroom {
                apiserver: *apiserver,
                cores: total_headroom - headroom(cpu) - cpu.load - share * reconnections,
            }
        });
        after_failure.min_by(|one, other| one.cores.total_cmp(&other.cores))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Shortage {
    /// When it was first and last seen.
    seen: Option<(Moment, Moment)>,
}

impl Shortage {
    /// Returns the warning, if CPU has been missing in all figures of the last ten minutes.
    pub(crate) fn update(&mut self, now: Moment, headroom: Option<Headroom>) -> Option<String> {
        let Headroom { apiserver, cores } = headroom?;
        if cores >= 0.0 {
            self.seen = None;
            return None;
        }
        let since = match self.seen {
            Some((first, last)) if now.since(last) <= LONGEST_GAP => first,
            _ => now,
        };
        self.seen = Some((since, now));
        (now.since(since) >= WARNING_TIME).then(|| {
            let missing = (-100.0 * cores).ceil() / 100.0;
            format!("the other apiservers lack {missing:.2} cores for a failover from {apiserver}")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::engine::endpoint::{HealthState, Source};

    /// Ready apiservers with this load and spare CPU, and a load balancer.
    fn cluster(figures: &[(f64, f64)]) -> Vec<Explanation> {
        let at = |host| SocketAddr::from(([10, 0, 0, host], 6443)).into();
        let apiservers = (1..)
            .zip(figures)
            .map(|(host, &(load, spare))| Explanation {
                cpu: Some(Cores {
                    used: load,
                    load,
                    spare,
                }),
                ..Explanation::example(at(host), Source::Gossip, HealthState::Ready)
            });
        let load_balancer = Explanation {
            cpu: None,
            ..Explanation::example(at(9), Source::LoadBalancer, HealthState::Ready)
        };
        apiservers.chain([load_balancer]).collect()
    }

    fn worst(endpoints: &[Explanation], nodes: u32) -> Option<String> {
        let Headroom { apiserver, cores } = Headroom::of(endpoints, nodes)?;
        Some(format!("{} {cores:.2}", apiserver.addr().ip()))
    }

    #[test]
    fn the_worst_failover_counts_with_its_reconnections() {
        for (figures, nodes, expected) in [
            (&[(0.5, 1.5); 3][..], 3, Some("10.0.0.1 2.48")),
            (&[(0.5, 1.5); 3], 600, Some("10.0.0.1 -1.50")),
            (
                &[(1.6, 0.4), (1.8, 0.3), (1.7, 0.1)],
                0,
                Some("10.0.0.2 -1.30"),
            ),
            // The idlest apiserver can be the only one with headroom.
            (&[(1.0, 0.1), (0.5, 7.5)], 0, Some("10.0.0.2 -0.40")),
            (&[(2.0, 0.0)], 3, None),
        ] {
            assert_eq!(
                worst(&cluster(figures), nodes).as_deref(),
                expected,
                "{figures:?}"
            );
        }
    }

    #[test]
    fn only_whole_and_usable_apiservers_count() {
        let mut endpoints = cluster(&[(1.0, 0.6); 3]);
        endpoints[2].apiserver = Some(endpoints[1].endpoint);
        assert_eq!(worst(&endpoints, 0).unwrap(), "10.0.0.1 -0.40");
        endpoints[2].apiserver = None;
        endpoints[2].cpu = None;
        assert_eq!(worst(&endpoints, 0), None);
        endpoints[2].state = HealthState::Down;
        assert_eq!(worst(&endpoints, 0).unwrap(), "10.0.0.1 -0.40");
    }

    #[test]
    fn the_warning_needs_ten_minutes_without_a_break() {
        let [short, ample] = [0.2, 2.0].map(|spare| Headroom::of(&cluster(&[(0.8, spare); 3]), 0));
        for (break_seconds, in_break, first_warning) in [
            (1, short, 600),
            (1, ample, 901),
            (30, None, 600),
            (90, None, 990),
        ] {
            let mut shortage = Shortage::default();
            let found = (0..1_200).find_map(|second| {
                let is_break = (300..300 + break_seconds).contains(&second);
                let now = Moment::START + Duration::from_secs(second);
                let warning = shortage.update(now, if is_break { in_break } else { short })?;
                Some((second, warning.contains("lack 0.4")))
            });
            assert_eq!(found, Some((first_warning, true)), "{in_break:?}");
        }
    }
}
