//! The verdict: which clients of this node are protected, what is wrong, and what to do.
//!
//! `enable`, `status`, `doctor`, the cluster view, the metric and the readiness probe all show the
//! result of [`judge`], so that they cannot disagree. No routing depends on it.
//!
//! The agent's heartbeats prove only that the redirect works for the agent's own user. A node with
//! a redirect therefore counts as protected only if the root service has recently tested it by
//! connecting like an ordinary client.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::engine::endpoint::{Endpoint, Source};
use crate::engine::event::HealthState;
use crate::engine::explain::Explanation;
use crate::engine::policy::LASTING_FAULT_TIME;
use crate::engine::score::is_load_balancer;

/// How often the root service tests the redirect by connecting as a client. Each check may cost a
/// DNS query. After three missed checks, the node no longer counts as protected.
pub(crate) const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long `prismesh status`, `doctor` and `disable` wait for a problem to clear before they report it,
/// so that a brief stall does not fail the command.
pub(crate) const CONFIRMATION_TIME: Duration = Duration::from_secs(5);
/// How long an address that the node holds may be down before the node is degraded. A move of the
/// VIP and a restart of an apiserver behind it take less.
const HELD_ADDRESS_GRACE: Duration = Duration::from_mins(1);
/// An apiserver's node has found its process, and gossiped its CPU, this long after its start.
const FIRST_FIGURES_TIME: Duration = Duration::from_secs(40);
/// The beginning of each reason that names addresses outside `allow-cidrs`.
pub(crate) const EXCLUSION: &str = "allow-cidrs excludes";
/// The beginning of the reason why the root service withholds the probe token.
pub(crate) const WITHHELD_TOKEN: &str = "the agent does not get the probe token";

/// How well a node is protected, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// The clients that prismesh covers can still reach the API if the load balancer or an
    /// apiserver fails.
    Protected,
    /// The protection is incomplete, has not been tested recently, or is at risk, for example
    /// because the node cannot discover new apiservers.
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

/// A problem and its remedy. The worst finding determines the node's protection level.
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
    /// The worst finding's reason, or the list of protected clients if there are no findings.
    pub reason: String,
    /// The groups of clients that prismesh protects, such as "the node's programs" or "pods".
    pub covered: Vec<String>,
    /// The groups of clients that do not fail over, each with the reason. These entries do not
    /// affect `level`, because leaving clients out can be intended, as on the node that holds the
    /// VIP.
    pub not_covered: Vec<String>,
    /// The worst first.
    pub findings: Vec<Finding>,
    /// Seconds since the root service last tested the redirect; [`None`] without a recent test.
    pub checked_s_ago: Option<f64>,
    /// Seconds since the node became unprotected; [`None`] at the other levels.
    pub unprotected_s: Option<f64>,
}

#[cfg(test)]
impl Default for Verdict {
    fn default() -> Verdict {
        judge(Facts::default())
    }
}

impl Verdict {
    /// Whether the node became unprotected so recently that the CLI should check again before
    /// failing.
    pub(crate) fn needs_confirmation(&self) -> bool {
        self.unprotected_s
            .is_some_and(|age| age < CONFIRMATION_TIME.as_secs_f64())
    }

    /// A one-line summary: the level, followed by the worst problem or the protected clients.
    pub(crate) fn headline(&self) -> String {
        let level = self.level.as_str();
        match self.findings.first() {
            Some(worst) if self.level != Level::Protected => format!("{level}: {worst}"),
            _ => format!("{level}: {}", name_covered(&self.covered)),
        }
    }

    /// The findings and notes that `headline` omits, as pairs of label and text.
    pub(crate) fn details(&self) -> Vec<(&'static str, String)> {
        let mut lines = Vec::new();
        let in_headline = usize::from(self.level != Level::Protected);
        for finding in self.findings.iter().skip(in_headline) {
            lines.push((finding.label(), finding.to_string()));
        }
        if self.level == Level::Degraded && !self.covered.is_empty() {
            lines.push(("note", format!("covered: {}", name_covered(&self.covered))));
        }
        for clients in &self.not_covered {
            lines.push(("note", format!("not covered: {clients}")));
        }
        lines
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.headline())?;
        for (label, text) in self.details() {
            write!(f, "\n{label}: {text}")?;
        }
        Ok(())
    }
}

fn name_covered(covered: &[String]) -> String {
    if covered.is_empty() {
        "only clients of the agent's listener".to_owned()
    } else {
        covered.join(", ")
    }
}

/// What the agent knows about its node.
#[derive(Default)]
pub(crate) struct Facts<'a> {
    /// Findings that already have their severity, such as those that the root service reports.
    pub(crate) findings: Vec<Finding>,
    pub(crate) endpoints: &'a [Explanation],
    /// The discovered addresses that are outside `allow-cidrs`.
    pub(crate) excluded: &'a [Endpoint],
    pub(crate) paths: Paths,
    pub(crate) check: LastPathCheck,
    /// The load balancer's addresses that this node holds itself, as with a VIP.
    pub(crate) held_addresses: Vec<SocketAddr>,
    /// The addresses of the pods that were connected to the load balancer at their last visit.
    pub(crate) pods_using_load_balancer: &'a [IpAddr],
    /// Why gossip does not work although it is configured. [`judge`] may worsen the finding's level.
    pub(crate) without_gossip: Option<Finding>,
    /// The operator has chosen `gossip-listen: off`.
    pub(crate) is_gossip_off: bool,
    /// The operator has chosen `evict: false`.
    pub(crate) holds_evictions: bool,
    /// The rest of an operator's pause.
    pub(crate) paused_for: Option<Duration>,
}

impl Facts<'_> {
    /// Whether the node learns the apiservers from the Service `kubernetes`.
    fn has_list(&self) -> bool {
        let mut all = self.endpoints.iter();
        all.any(|endpoint| endpoint.sources.contains(&Source::Service))
    }
}

/// Whether failover works for each redirected address (`host`) and for pods (`pods`). An address
/// that this node holds itself is omitted, because it is never redirected.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Paths {
    pub(crate) host: Vec<Result<(), Finding>>,
    pub(crate) pods: Vec<Result<(), Finding>>,
    /// Whether kubelet, the scheduler and the controller manager use the agent. `Err` says what
    /// they use instead. [`None`] if the root service finds no control-plane configuration files.
    pub(crate) control_plane: Option<Result<(), String>>,
}

impl Paths {
    /// Returns a finding for each failed check in `host` and `pods`. All findings are `Degraded` if
    /// any check in `host` has passed, and `Unprotected` otherwise. If `host` is empty, `pods`
    /// decides that instead.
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

/// The root service's latest test of the redirect, in which it connects like an ordinary client.
#[derive(Default)]
pub(crate) enum LastPathCheck {
    /// There is no root service, and so no redirect to test: clients dial the agent directly.
    #[default]
    NotNeeded,
    /// The root service has not reported a test of the redirect for the current configuration.
    Missing,
    Made {
        age: Duration,
        paths: Paths,
    },
}

/// Computes the verdict. Findings are sorted by severity, and causes precede their effects.
pub(crate) fn judge(mut facts: Facts<'_>) -> Verdict {
    let mut findings = std::mem::take(&mut facts.findings);
    if !blame_allowlist(&facts, &mut findings) {
        // No new token would help then.
        let is_token_withheld = findings
            .iter()
            .any(|finding| finding.reason.starts_with(WITHHELD_TOKEN));
        findings.extend(judge_apiservers(facts.endpoints, is_token_withheld));
    }
    findings.extend(facts.paths.findings());
    if let Some(endpoint) = facts.endpoints.iter().find(|endpoint| endpoint.lacks_http2) {
        findings.push(Finding::warning(
            format!(
                "failover is slower: {} does not offer HTTP/2, so it cannot be pinged",
                endpoint.endpoint
            ),
            "check whether the apiserver has the flag --disable-http2-serving",
        ));
    }

    let (checked, of_check) = match &facts.check {
        LastPathCheck::NotNeeded => (None, Vec::new()),
        LastPathCheck::Made { age, paths } if *age < 3 * PATH_CHECK_INTERVAL => {
            (Some(age.as_secs_f64()), paths.findings())
        }
        // The root service has not tested the redirect recently, so it may be down. That makes the
        // node only degraded, not unprotected, because the redirect keeps working without that
        // service.
        LastPathCheck::Missing | LastPathCheck::Made { .. } => (
            None,
            vec![Finding::degraded(
                "the root service has not checked the clients' path recently",
                "if this lasts, read its log and restart it (prismesh-root, or the container root-service)",
            )],
        ),
    };
    // Add the findings of the root service's test connections only if no earlier finding already
    // explains why the node is unprotected.
    if findings
        .iter()
        .all(|finding| finding.level != Level::Unprotected)
    {
        findings.extend(of_check);
    }

    findings.extend(judge_redundancy(facts.endpoints));
    findings.extend(judge_gossip(&facts));
    findings.extend(judge_held_addresses(&facts).or(judge_load_balancer(facts.endpoints)));
    name_unsigned(facts.endpoints, &mut findings);
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let level = findings
        .first()
        .map_or(Level::Protected, |worst| worst.level);

    let (mut covered, mut not_covered) = (Vec::new(), Vec::new());
    if level != Level::Unprotected {
        for (clients, result) in coverage(&facts) {
            match result {
                Ok(()) => covered.push(clients.to_owned()),
                Err(observation) => not_covered.push(format!("{clients} ({observation})")),
            }
        }
        not_covered.extend(name_pods_using_load_balancer(
            facts.pods_using_load_balancer,
        ));
        not_covered.extend(name_apiservers_without_figures(facts.endpoints));
        if facts.holds_evictions {
            not_covered.push("open connections (`evict` is false)".to_owned());
        }
        if let Some(left) = facts.paused_for {
            let minutes = left.as_secs().div_ceil(60);
            not_covered.push(format!(
                "open connections (resets are paused for {minutes} min more)"
            ));
        }
        if facts.is_gossip_off && facts.has_list() {
            not_covered.push("leaders whose apiserver loses etcd (gossip is off)".to_owned());
        }
    }
    Verdict {
        level,
        reason: findings
            .first()
            .map_or_else(|| name_covered(&covered), |worst| worst.reason.clone()),
        covered,
        not_covered,
        findings,
        checked_s_ago: checked,
        unprotected_s: None,
    }
}

/// Lists each group of clients, such as "pods", with `Ok` if failover covers it, or else with the
/// reason why not. Empty until the root service has tested the redirect.
fn coverage(facts: &Facts<'_>) -> Vec<(&'static str, Result<(), String>)> {
    let LastPathCheck::Made { paths: checked, .. } = &facts.check else {
        return Vec::new();
    };
    let combine = |of_agent: &[Result<(), Finding>], of_check: &[Result<(), Finding>], if_none| {
        if of_agent.is_empty() {
            Err(if_none)
        } else if of_agent.iter().chain(of_check).any(Result::is_err) {
            Err("see the problem".to_owned())
        } else {
            Ok(())
        }
    };
    let no_redirect = match facts.held_addresses.first() {
        Some(address) => format!("this node has {address} itself, so it is not redirected"),
        None => "no address is redirected".to_owned(),
    };
    let mut groups = vec![
        (
            "the node's programs",
            combine(&facts.paths.host, &checked.host, no_redirect),
        ),
        (
            "pods",
            combine(&facts.paths.pods, &checked.pods, "--pods is off".to_owned()),
        ),
    ];

    let has_apiserver = facts
        .endpoints
        .iter()
        .any(|endpoint| endpoint.sources.contains(&Source::Local));
    if has_apiserver || checked.control_plane.is_some() {
        let unknown = Err("prismesh does not see which server they use".to_owned());
        groups.push((
            "the control plane's own clients",
            checked.control_plane.clone().unwrap_or(unknown),
        ));
    }
    groups
}

fn name_pods_using_load_balancer(pods: &[IpAddr]) -> Option<String> {
    let addresses: Vec<String> = pods.iter().map(IpAddr::to_string).collect();
    let noun = match pods {
        [] => return None,
        [_] => "pod",
        _ => "pods",
    };
    Some(format!(
        "the {noun} at {} (connected to the load balancer, not to the Service `kubernetes`)",
        addresses.join(", ")
    ))
}

/// Names the apiservers of whose CPU this node knows nothing, if it has several to choose from.
fn name_apiservers_without_figures(endpoints: &[Explanation]) -> Option<String> {
    let mut usable = Vec::from_iter(endpoints);
    usable.retain(|endpoint| {
        endpoint.is_usable() && endpoint.eligible && !is_load_balancer(&endpoint.sources)
    });
    let lacking = usable.iter().filter(|apiserver| {
        apiserver.cpu.is_none() && apiserver.state_s >= FIRST_FIGURES_TIME.as_secs()
    });
    let mut lacking: Vec<String> = lacking
        .map(|apiserver| apiserver.endpoint.to_string())
        .collect();
    lacking.sort();
    (usable.len() > 1 && !lacking.is_empty()).then(|| {
        format!(
            "clients of a slow apiserver (this node gets no CPU metrics of {})",
            lacking.join(", ")
        )
    })
}

fn judge_gossip(facts: &Facts<'_>) -> Option<Finding> {
    let Finding {
        level,
        reason,
        remedy,
    } = facts.without_gossip.as_ref()?;
    let (level, effect) = if facts.has_list() {
        // The only control-plane node misses nothing, although its former peers are still seeds.
        let has_other_node = facts.endpoints.iter().any(|endpoint| {
            endpoint.sources.contains(&Source::Service)
                && !endpoint.sources.contains(&Source::Local)
        });
        let level = if has_other_node {
            *level
        } else {
            Level::Protected
        };
        (level, "lost etcd is noticed later")
    } else {
        (Level::Degraded, "new apiservers stay unknown")
    };

    // If the apiservers of all other nodes are down too, those nodes or the network have probably
    // failed, and not just gossip. Point the operator there first.
    let mut remote = Vec::from_iter(facts.endpoints);
    remote.retain(|endpoint| {
        !is_load_balancer(&endpoint.sources) && !endpoint.sources.contains(&Source::Local)
    });
    let remedy = if !remote.is_empty()
        && remote
            .iter()
            .all(|endpoint| endpoint.state == HealthState::Down)
    {
        "the apiservers of all other nodes are down too, so look at those first"
    } else {
        remedy
    };
    Some(Finding::new(
        level,
        format!("{effect} without gossip: {reason}"),
        remedy,
    ))
}

/// Reports an address of the load balancer that this node holds, but does not serve. Such an address
/// is never redirected, so the node's clients have no way around it.
fn judge_held_addresses(facts: &Facts<'_>) -> Option<Finding> {
    let dead = facts.endpoints.iter().find(|endpoint| {
        facts.held_addresses.contains(&endpoint.endpoint.addr())
            && endpoint.state == HealthState::Down
            && endpoint.state_s >= HELD_ADDRESS_GRACE.as_secs()
    })?;
    Some(Finding::degraded(
        format!(
            "this node's programs cannot use {}: the node has that address itself, and it has been down for over a minute ({})",
            dead.endpoint, dead.reason
        ),
        "start the server for it on this node, or, if it is a VIP, take it away. \
         In IPVS mode, kube-proxy gives every node the external IPs of all Services",
    ))
}

/// Warns if the load balancer is down. Monitoring on this node would not notice, because its
/// connections to the load balancer are redirected to the agent, and still work.
fn judge_load_balancer(endpoints: &[Explanation]) -> Option<Finding> {
    let addresses = endpoints
        .iter()
        .filter(|endpoint| is_load_balancer(&endpoint.sources));
    let best = addresses.min_by_key(|endpoint| endpoint.state)?;
    if best.state != HealthState::Down {
        return None;
    }
    let (endpoint, kind) = (best.endpoint, best.endpoint.kind_of_balancer());
    Some(Finding::warning(
        format!("the {kind} {endpoint} is down: {}", best.reason),
        "check it, because clients without prismesh depend on it",
    ))
}

/// Warns if this node has been left with one of several apiservers for longer than a restart takes.
fn judge_redundancy(endpoints: &[Explanation]) -> Option<Finding> {
    // A failed apiserver leaves the Service's list, so count the departed ones too. Any other last
    // resort may only be a second address of a listed apiserver.
    let apiservers = endpoints.iter().filter(|endpoint| {
        !is_load_balancer(&endpoint.sources)
            && !endpoint.unsigned
            && (!endpoint.last_resort || endpoint.sources.contains(&Source::Departed))
    });
    let (lost, left): (Vec<_>, Vec<_>) = apiservers.partition(|apiserver| {
        !apiserver.is_usable() && apiserver.unready_s >= LASTING_FAULT_TIME.as_secs()
    });
    let ([only], [example, ..]) = (&left[..], &lost[..]) else {
        return None;
    };
    Some(Finding::warning(
        format!(
            "this node has nowhere to fail over to: of {} apiservers, it can use only {} ({}: {})",
            lost.len() + 1,
            only.endpoint,
            example.endpoint,
            example.reason
        ),
        "check the other apiservers, and the firewalls on the way to them",
    ))
}

/// Names the listed addresses that no control-plane node has signed. If only they are usable, that is
/// the cause of the node's other problems, and comes first.
fn name_unsigned(endpoints: &[Explanation], findings: &mut Vec<Finding>) {
    let apiservers = endpoints
        .iter()
        .filter(|endpoint| !is_load_balancer(&endpoint.sources));
    let (mut unsigned, trusted): (Vec<_>, Vec<_>) =
        apiservers.partition(|apiserver| apiserver.unsigned);
    unsigned.retain(|apiserver| apiserver.sources.contains(&Source::Service));
    if unsigned.is_empty() {
        return;
    }
    unsigned.sort_by_key(|apiserver| apiserver.endpoint);
    let addresses: Vec<String> = unsigned
        .iter()
        .map(|apiserver| apiserver.endpoint.to_string())
        .collect();
    let mut finding = Finding::warning(
        format!(
            "the Service's list has gained addresses that no control-plane node has signed, so they are last resorts: {}",
            addresses.join(", ")
        ),
        "if those are your apiservers, run prismesh on their nodes and open its UDP port (by default 7447), or name \
         the apiservers' networks in allow-cidrs; otherwise repair the EndpointSlice `kubernetes`",
    );
    let has_usable = |group: &[&Explanation]| group.iter().any(|apiserver| apiserver.is_usable());
    if has_usable(&unsigned) && !has_usable(&trusted) {
        let levels = findings.iter().map(|other| other.level);
        finding.level = levels.fold(Level::Degraded, Level::max);
        findings.insert(0, finding);
    } else {
        findings.push(finding);
    }
}

/// Makes `allow-cidrs` the first finding if it has left the node without an apiserver, and returns
/// whether it has.
fn blame_allowlist(facts: &Facts<'_>, findings: &mut Vec<Finding>) -> bool {
    for endpoint in facts.endpoints {
        // The setting does not apply to the node's own apiserver, so that one counts only while it
        // answers.
        let is_own_and_down =
            endpoint.sources.contains(&Source::Local) && endpoint.state == HealthState::Down;
        // An apiserver that has not answered since the agent's start is not eligible either, but
        // the setting is not the cause of that.
        let answers = endpoint.is_usable() || endpoint.state == HealthState::NotReady;
        let is_left_out = answers && !endpoint.eligible;
        if !is_left_out && !is_load_balancer(&endpoint.sources) && !is_own_and_down {
            return false;
        }
    }
    // The root service does not pass excluded addresses on, and reports them itself.
    let reported = findings
        .iter()
        .position(|finding| finding.reason.starts_with(EXCLUSION));
    let cause = match (reported, facts.excluded) {
        (Some(place), _) => findings.remove(place),
        (None, []) => return false,
        (None, [first, ..]) => Finding::unprotected(
            format!("{EXCLUSION} {first}, and no other apiserver is usable"),
            "add your apiservers to allow-cidrs, as ADDRESS/PREFIX:PORT unless the port is 6443",
        ),
    };
    findings.insert(0, Finding::unprotected(cause.reason, cause.remedy));
    true
}

/// Reports if no apiserver is ready, or if readiness is unknown. A single failed apiserver is not
/// reported, because failover handles it.
fn judge_apiservers(endpoints: &[Explanation], is_token_withheld: bool) -> Option<Finding> {
    const REMEDY: &str = "check the apiservers and the network";
    let mut apiservers: Vec<&Explanation> = endpoints.iter().collect();
    apiservers.retain(|endpoint| !is_load_balancer(&endpoint.sources));
    let Some(best) = apiservers.first() else {
        return Some(Finding::unprotected(
            "no apiserver is known",
            "check `seeds`, or the Service `kubernetes`",
        ));
    };
    let example = format!("{}: {}", best.endpoint, best.reason);

    apiservers.retain(|endpoint| endpoint.eligible && endpoint.state != HealthState::Down);
    if apiservers.is_empty() {
        return Some(Finding::unprotected(
            format!("the agent can use no apiserver ({example})"),
            REMEDY,
        ));
    }
    apiservers.retain(|apiserver| apiserver.is_usable());
    if apiservers.is_empty() {
        return Some(Finding::degraded(
            format!("no apiserver is ready ({example})"),
            REMEDY,
        ));
    }
    if is_token_withheld {
        return None;
    }
    // A starting apiserver refuses probes too. While another one is ready, it gets no clients.
    let has_ready = apiservers
        .iter()
        .any(|apiserver| !apiserver.readiness_unknown);
    apiservers.retain(|apiserver| {
        apiserver.readiness_unknown
            && (!has_ready || apiserver.state_s >= LASTING_FAULT_TIME.as_secs())
    });
    let unknown = apiservers.first()?.endpoint;
    Some(Finding::degraded(
        format!(
            "readiness unknown: {unknown} refuses probes, so it would get clients even without etcd"
        ),
        "unless it is starting, give probes a token: run `prismesh enable` on a control-plane node, upgrade the \
         chart with probeToken=true, or set `probe-token-file`",
    ))
}

#[cfg(test)]
mod tests {

    use super::HealthState::{Down, NotReady, Ready};
    use super::Level::{Degraded, Protected, Unprotected};
    use super::Source::{Gossip, LoadBalancer, Local, Service};
    use super::*;

    fn known(source: Source, state: HealthState) -> Explanation {
        Explanation::example(
            SocketAddr::from(([10, 0, 0, 1], 6443)).into(),
            source,
            state,
        )
    }

    /// Builds check results from strings, with `+` for each success and `-` for each failure.
    fn paths(host: &str, pods: &str) -> Paths {
        let path = |sign| match sign {
            '+' => Ok(()),
            _ => Err(Finding::unprotected("broken", "repair it")),
        };
        Paths {
            host: host.chars().map(path).collect(),
            pods: pods.chars().map(path).collect(),
            control_plane: None,
        }
    }

    fn made(seconds: u64, paths: Paths) -> LastPathCheck {
        LastPathCheck::Made {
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
    fn allow_cidrs_is_the_cause_only_if_it_leaves_no_apiserver() {
        for (source, reason) in [
            (LoadBalancer, EXCLUSION),
            (Local, EXCLUSION),
            (Service, "can use no apiserver"),
        ] {
            let facts = Facts {
                findings: vec![Finding::degraded(EXCLUSION, "correct it")],
                endpoints: &[known(source, Down)],
                ..Facts::default()
            };
            expect(facts, Unprotected, reason);
        }
    }

    #[test]
    fn an_outage_since_the_agents_start_is_named_before_allow_cidrs() {
        for (state, reason) in [
            (Down, "can use no apiserver"),
            (HealthState::Unverified, "can use no apiserver"),
            // An excluded apiserver stays known while it has connections.
            (Ready, EXCLUSION),
        ] {
            let facts = Facts {
                findings: vec![Finding::degraded(EXCLUSION, "correct it")],
                endpoints: &[Explanation {
                    eligible: false,
                    ..known(Service, state)
                }],
                ..Facts::default()
            };
            expect(facts, Unprotected, reason);
        }
    }

    #[test]
    fn one_apiserver_that_is_known_to_be_ready_protects() {
        let ready = || known(Service, Ready);
        let refusing = Explanation {
            readiness_unknown: true,
            ..known(Service, HealthState::Unverified)
        };
        for (endpoints, level, reason) in [
            (
                vec![ready(), known(LoadBalancer, Down)],
                Protected,
                "the load balancer 10.0.0.1:6443 is down: the reason",
            ),
            (vec![ready(), known(Service, Down)], Protected, "listener"),
            (vec![refusing], Degraded, "readiness unknown"),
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
                "the node's programs",
            ),
            (
                paths("", ""),
                made(0, paths("", "")),
                Protected,
                "only clients of",
            ),
            (
                paths("+", ""),
                made(30, paths("+", "")),
                Degraded,
                "not checked",
            ),
            (
                paths("+", ""),
                LastPathCheck::Missing,
                Degraded,
                "not checked",
            ),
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
            (
                paths("-", "+"),
                LastPathCheck::Missing,
                Unprotected,
                "broken",
            ),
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
    fn udp_is_not_blamed_while_the_apiservers_are_down_too() {
        for (state, names_udp) in [(Down, false), (Ready, true)] {
            let text = judge(Facts {
                endpoints: &[known(Local, Ready), known(Service, state)],
                without_gossip: Some(Finding::warning("no answer", "check UDP")),
                ..Facts::default()
            })
            .to_string();
            assert!(
                text.contains("no answer") && text.contains("UDP") == names_udp,
                "{text}"
            );
        }
    }

    #[test]
    fn a_control_plane_node_says_whether_its_own_clients_are_covered() {
        let gap = "\nnote: not covered: the control plane's own clients";
        for (control_plane, rest) in [
            (Some(Ok(())), ", the control plane's own clients".to_owned()),
            (Some(Err("seen".to_owned())), format!("{gap} (seen)")),
            (
                None,
                format!("{gap} (prismesh does not see which server they use)"),
            ),
        ] {
            let verdict = judge(Facts {
                endpoints: &[known(Local, Ready)],
                paths: paths("+", "+"),
                check: made(
                    0,
                    Paths {
                        control_plane,
                        ..paths("+", "+")
                    },
                ),
                ..Facts::default()
            });
            assert_eq!(
                verdict.to_string(),
                format!("protected: the node's programs, pods{rest}")
            );
        }
    }

    #[test]
    fn the_holder_of_a_vip_says_that_its_programs_are_not_covered() {
        let verdict = judge(Facts {
            endpoints: &[known(Service, Ready)],
            check: made(0, paths("", "")),
            held_addresses: vec!["10.0.0.9:6443".parse().unwrap()],
            ..Facts::default()
        });
        assert_eq!(
            verdict.to_string(),
            "protected: only clients of the agent's listener\n\
             note: not covered: the node's programs (this node has 10.0.0.9:6443 itself, so it is not redirected)\n\
             note: not covered: pods (--pods is off)"
        );
    }

    #[test]
    fn pods_are_not_covered_if_any_of_their_checks_fails() {
        let verdict = judge(Facts {
            endpoints: &[known(Service, Ready)],
            paths: paths("+", "+"),
            check: made(0, paths("+", "+-")),
            ..Facts::default()
        });
        assert_eq!(
            verdict.to_string(),
            "degraded: broken; repair it\nnote: covered: the node's programs\nnote: not covered: pods (see the problem)"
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
                without_gossip: Some(Finding::warning("nothing arrives", "check UDP")),
                ..Facts::default()
            };
            expect(facts, level, reason);
        }
    }

    #[test]
    fn lasting_isolation_degrades_a_node_and_the_choice_of_no_gossip_does_not() {
        let endpoints = &[known(Service, Ready)];
        let isolated = Facts {
            endpoints,
            without_gossip: Some(Finding::degraded("nothing arrives", "open UDP")),
            ..Facts::default()
        };
        expect(isolated, Degraded, "later without gossip: nothing arrives");
        let own = Explanation {
            sources: vec![Local, Service],
            ..known(Local, Ready)
        };
        let last_control_plane_node = Facts {
            endpoints: &[own, known(Source::Departed, Down)],
            without_gossip: Some(Finding::degraded("nothing arrives", "open UDP")),
            ..Facts::default()
        };
        expect(last_control_plane_node, Protected, "nothing arrives");
        let chosen = judge(Facts {
            endpoints,
            is_gossip_off: true,
            ..Facts::default()
        });
        assert_eq!((chosen.level, chosen.findings.len()), (Protected, 0));
        assert!(chosen.to_string().contains("(gossip is off)"), "{chosen}");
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
            "unprotected: no cluster; join\nproblem: no apiserver is known; check `seeds`, or the Service `kubernetes`\nwarning: a; b"
        );
    }
}
