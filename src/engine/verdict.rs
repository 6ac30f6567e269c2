//! The verdict: whether this node is protected, why not, and what to do.
//!
//! `enable`, `status`, `doctor`, the cluster view, the metric and the readiness probe all show the
//! result of [`judge`], so that they cannot disagree. No routing depends on it.
//!
//! A heartbeat shows only that the agent's own user reaches the agent. So a node with a redirect is
//! protected only while the root service has recently taken the path of a client.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::endpoint::Source;
use super::event::HealthState;
use super::explain::Explanation;
use super::policy::PATH_CHECK_INTERVAL;
use super::selection::is_load_balancer;

/// In ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Clients keep the API if the load balancer or an apiserver fails.
    Protected,
    /// The protection is incomplete, is unconfirmed, or may not survive the next change.
    Degraded,
    /// Clients gain nothing from prismesh.
    Unprotected,
}

impl Level {
    pub(crate) const ALL: [Level; 3] = [Level::Protected, Level::Degraded, Level::Unprotected];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Level::Protected => "protected",
            Level::Degraded => "degraded",
            Level::Unprotected => "unprotected",
        }
    }
}

/// One thing that is wrong. The node's level is at best that of the finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}; {remedy}")]
pub(crate) struct Finding {
    pub level: Level,
    pub reason: String,
    pub remedy: String,
}

impl Finding {
    pub(crate) fn new(level: Level, reason: impl Into<String>, remedy: impl Into<String>) -> Self {
        Finding {
            level,
            reason: reason.into(),
            remedy: remedy.into(),
        }
    }

    /// A finding that leaves the node protected.
    pub(crate) fn warning(reason: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding::new(Level::Protected, reason, remedy)
    }

    pub(crate) fn degraded(reason: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding::new(Level::Degraded, reason, remedy)
    }

    pub(crate) fn unprotected(reason: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding::new(Level::Unprotected, reason, remedy)
    }

    pub(crate) fn label(&self) -> &'static str {
        match self.level {
            Level::Protected => "warning",
            Level::Degraded | Level::Unprotected => "problem",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    pub level: Level,
    /// The reason of the worst finding. Without findings, what is protected.
    pub reason: String,
    /// Empty without findings.
    pub remedy: String,
    /// The worst first.
    pub findings: Vec<Finding>,
    /// Seconds since the root service checked the clients' path; [`None`] without a valid check.
    pub checked_s_ago: Option<f64>,
}

/// Stands in for the verdict of an agent whose version has none.
impl Default for Verdict {
    fn default() -> Verdict {
        let finding = Finding::degraded("the agent gives no verdict", "upgrade and restart it");
        Verdict::of(vec![finding], "", None)
    }
}

impl Verdict {
    fn of(mut findings: Vec<Finding>, success: &str, checked: Option<Duration>) -> Verdict {
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
        let Finding {
            level,
            reason,
            remedy,
        } = match findings.first() {
            Some(worst) => worst.clone(),
            None => Finding::new(Level::Protected, success, ""),
        };
        Verdict {
            level,
            reason,
            remedy,
            findings,
            checked_s_ago: checked.map(|age| age.as_secs_f64()),
        }
    }

    /// The level, the reason and the remedy in one line.
    pub(crate) fn headline(&self) -> String {
        let level = self.level.as_str();
        match self.findings.first() {
            None => format!("{level}: {}", self.reason),
            Some(worst) if self.level == Level::Protected => {
                format!("{level}, with a warning: {worst}")
            }
            Some(worst) => format!("{level}: {worst}"),
        }
    }
}

/// The headline, and a line for each further finding.
impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.headline())?;
        for finding in self.findings.iter().skip(1) {
            write!(f, "\n{}: {finding}", finding.label())?;
        }
        Ok(())
    }
}

/// What the agent knows about its node.
#[derive(Default)]
pub(crate) struct Facts<'a> {
    /// The problems of the root service and of the agent's files, whose level depends on nothing else.
    pub(crate) findings: Vec<Finding>,
    pub(crate) endpoints: &'a [Explanation],
    pub(crate) paths: Paths,
    pub(crate) check: Check,
    pub(crate) without_gossip: Option<WithoutGossip>,
}

/// Why gossip does not work although it is configured.
pub(crate) enum WithoutGossip {
    NoKeys(String),
    Isolated { observation: String, remedy: String },
}

/// For each redirected address, whether its clients reach the agent. An address that this node has
/// itself is left out, because by design it is not redirected. For pods, whether they can be steered.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Paths {
    pub(crate) host: Vec<Result<(), Finding>>,
    pub(crate) pods: Vec<Result<(), Finding>>,
}

impl Paths {
    /// A broken path leaves the node unprotected, unless another path works. The pods' path is no
    /// substitute for that of kubelet.
    fn findings(&self) -> Vec<Finding> {
        let main = if self.host.is_empty() {
            &self.pods
        } else {
            &self.host
        };
        let level = if main.iter().any(Result::is_ok) {
            Level::Degraded
        } else {
            Level::Unprotected
        };
        let all = self.host.iter().chain(&self.pods).cloned();
        all.filter_map(Result::err)
            .map(|finding| Finding { level, ..finding })
            .collect()
    }
}

/// The root service's last check of the clients' path.
#[derive(Default)]
pub(crate) enum Check {
    /// The agent runs without a root service, and its clients use the listener.
    #[default]
    NotNeeded,
    /// There is none for this boot and this configuration.
    Missing,
    Made {
        age: Duration,
        paths: Paths,
    },
}

/// Among findings of one level, causes come before their effects.
pub(crate) fn judge(facts: Facts<'_>) -> Verdict {
    let mut findings = facts.findings;
    findings.extend(judge_apiservers(facts.endpoints));
    findings.extend(facts.paths.findings());
    if let Some(one) = facts.endpoints.iter().find(|one| one.lacks_http2) {
        findings.push(Finding::warning(
            format!(
                "failover is slower: {} does not offer HTTP/2, so it cannot be pinged",
                one.endpoint
            ),
            "remove --disable-http2-serving from the apiserver",
        ));
    }

    let (checked, of_check) = match facts.check {
        Check::NotNeeded => (None, Vec::new()),
        Check::Made { age, paths } if age < 3 * PATH_CHECK_INTERVAL => {
            (Some(age), paths.findings())
        }
        // The rules outlive the service, so clients probably still reach the agent.
        Check::Missing | Check::Made { .. } => (
            None,
            vec![Finding::degraded(
                "the root service has not checked the clients' path recently",
                "if this lasts, read its log and restart it (prismesh-root, or the container root-service)",
            )],
        ),
    };
    // Otherwise the check would only repeat what is known, without the cause.
    if findings.iter().all(|one| one.level != Level::Unprotected) {
        findings.extend(of_check);
    }

    if let Some(cause) = facts.without_gossip {
        // Without the Service's list, only gossip would tell this node of a new apiserver.
        let is_listed = |one: &Explanation| one.sources.contains(&Source::Service);
        let (level, effect) = if facts.endpoints.iter().any(is_listed) {
            (Level::Protected, "lost etcd is noticed later")
        } else {
            (Level::Degraded, "new apiservers stay unknown")
        };
        findings.push(match cause {
            WithoutGossip::NoKeys(reason) => Finding::new(
                level,
                format!("{effect} while {reason}"),
                "the keyring arrives by itself once prismesh runs on a control-plane node, unless you have set `keyring`. \
                 Behind NAT, set `apiservers` on that node",
            ),
            WithoutGossip::Isolated { observation, remedy } => {
                Finding::new(level, format!("{effect} without gossip: {observation}"), remedy)
            }
        });
    }

    let success = match (facts.paths.host.is_empty(), facts.paths.pods.is_empty()) {
        (false, false) => {
            "clients of the cluster's endpoint reach the apiservers through the agent, and pods are steered during faults"
        }
        (false, true) => "clients of the cluster's endpoint reach the apiservers through the agent",
        (true, false) => "this node's pods are steered during faults",
        (true, true) => {
            "nothing is to be redirected, and clients of the agent's listener reach the apiservers"
        }
    };
    Verdict::of(findings, success, checked)
}

/// A failed load balancer or apiserver is no finding while an apiserver is ready: the protection
/// is then at work.
fn judge_apiservers(endpoints: &[Explanation]) -> Option<Finding> {
    const REMEDY: &str = "check the apiservers and the network; `prismesh status` has the reasons";
    let mut apiservers: Vec<&Explanation> = endpoints.iter().collect();
    apiservers.retain(|one| !is_load_balancer(&one.sources));
    let Some(best) = apiservers.first() else {
        return Some(Finding::unprotected(
            "no apiserver is known",
            "run `prismesh doctor`",
        ));
    };
    let example = format!("{}: {}", best.endpoint, best.reason);

    apiservers.retain(|one| one.eligible && one.state != HealthState::Down);
    if apiservers.is_empty() {
        return Some(Finding::unprotected(
            format!("the agent can use no apiserver ({example})"),
            REMEDY,
        ));
    }
    apiservers.retain(|one| one.state == HealthState::Ready);
    if apiservers.is_empty() {
        return Some(Finding::degraded(
            format!("no apiserver is ready ({example})"),
            REMEDY,
        ));
    }
    let unknown = apiservers
        .iter()
        .find(|one| one.readiness_unknown)?
        .endpoint;
    Some(Finding::degraded(
        format!(
            "readiness unknown: {unknown} refuses probes, so it would get clients even without etcd"
        ),
        "unless it is starting, give probes a token: run `prismesh enable` with an administrator's kubeconfig, \
         upgrade the chart, or set `probe-token-file`",
    ))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::HealthState::{Down, NotReady, Ready};
    use super::Level::{Degraded, Protected, Unprotected};
    use super::Source::{Gossip, LoadBalancer, Service};
    use super::*;

    fn known(source: Source, state: HealthState) -> Explanation {
        Explanation::example(
            SocketAddr::from(([10, 0, 0, 1], 6443)).into(),
            source,
            state,
        )
    }

    /// `+` is a path that works, and `-` a broken path.
    fn paths(host: &str, pods: &str) -> Paths {
        let path = |sign| match sign {
            '+' => Ok(()),
            _ => Err(Finding::unprotected("broken", "repair it")),
        };
        Paths {
            host: host.chars().map(path).collect(),
            pods: pods.chars().map(path).collect(),
        }
    }

    fn made(seconds: u64, paths: Paths) -> Check {
        Check::Made {
            age: Duration::from_secs(seconds),
            paths,
        }
    }

    #[track_caller]
    fn expect(facts: Facts<'_>, level: Level, reason: &str) {
        let verdict = judge(facts);
        assert!(
            verdict.level == level && verdict.reason.contains(reason),
            "{verdict}"
        );
    }

    #[test]
    fn one_apiserver_that_is_known_to_be_ready_protects() {
        let ready = || known(Service, Ready);
        let refusing = Explanation {
            readiness_unknown: true,
            ..ready()
        };
        for (endpoints, level, reason) in [
            (
                vec![ready(), known(LoadBalancer, Down)],
                Protected,
                "listener",
            ),
            (vec![ready(), known(Service, Down)], Protected, "listener"),
            (vec![ready(), refusing], Degraded, "readiness unknown"),
            (vec![known(Service, NotReady)], Degraded, "the reason"),
            (vec![known(Gossip, Down)], Unprotected, "the reason"),
            (vec![known(LoadBalancer, Ready)], Unprotected, "is known"),
        ] {
            expect(
                Facts {
                    endpoints: &endpoints,
                    ..Facts::default()
                },
                level,
                reason,
            );
        }
    }

    #[test]
    fn a_redirect_protects_only_if_agent_and_recent_check_agree() {
        let endpoints = &[known(Service, Ready)];
        for (paths, check, level, reason) in [
            (
                paths("+", ""),
                made(29, paths("+", "")),
                Protected,
                "clients of the cluster",
            ),
            (
                paths("", ""),
                made(0, paths("", "")),
                Protected,
                "nothing is",
            ),
            (
                paths("+", ""),
                made(30, paths("+", "")),
                Degraded,
                "not checked",
            ),
            (paths("+", ""), Check::Missing, Degraded, "not checked"),
            (
                paths("+", ""),
                made(0, paths("-", "")),
                Unprotected,
                "broken",
            ),
            (
                paths("-", ""),
                made(0, paths("+", "")),
                Unprotected,
                "broken",
            ),
            (paths("+-", ""), made(0, paths("+", "")), Degraded, "broken"),
            (
                paths("+", "+"),
                made(0, paths("+", "-")),
                Degraded,
                "broken",
            ),
            (
                paths("", "+"),
                made(0, paths("", "-")),
                Unprotected,
                "broken",
            ),
            (paths("-", "+"), Check::Missing, Unprotected, "broken"),
        ] {
            expect(
                Facts {
                    endpoints,
                    paths,
                    check,
                    ..Facts::default()
                },
                level,
                reason,
            );
        }
    }

    #[test]
    fn a_missing_keyring_is_not_blamed_on_the_firewall() {
        let verdict = judge(Facts {
            endpoints: &[known(Service, Ready)],
            without_gossip: Some(WithoutGossip::NoKeys("gossip waits".to_owned())),
            ..Facts::default()
        });
        let text = verdict.to_string();
        assert!(
            text.contains("arrives by itself") && !text.contains("UDP"),
            "{text}"
        );
    }

    #[test]
    fn without_gossip_only_the_services_list_keeps_a_node_protected() {
        for (source, level, reason) in [
            (Service, Protected, "later without gossip: nothing arrives"),
            (Gossip, Degraded, "stay unknown"),
        ] {
            let facts = Facts {
                endpoints: &[known(source, Ready)],
                without_gossip: Some(WithoutGossip::Isolated {
                    observation: "nothing arrives".to_owned(),
                    remedy: "check that UDP port 7447 is open".to_owned(),
                }),
                ..Facts::default()
            };
            expect(facts, level, reason);
        }
    }

    #[test]
    fn the_worst_finding_comes_first_and_a_cause_before_its_effect() {
        let findings = vec![
            Finding::warning("a", "b"),
            Finding::unprotected("no cluster", "join"),
        ];
        assert_eq!(
            judge(Facts {
                findings,
                ..Facts::default()
            })
            .to_string(),
            "unprotected: no cluster; join\nproblem: no apiserver is known; run `prismesh doctor`\nwarning: a; b"
        );
    }
}
