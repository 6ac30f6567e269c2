//! Describes faults and machines in words.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lab::span::Span;

use super::{Fault, Names, Step};
use crate::sim::model::state::{Mode, Traffic};

impl Step {
    /// As in "at 35s, for 15s".
    pub(crate) fn time_in_words(&self) -> String {
        match (self.lasts, &self.fault) {
            (Some(lasts), _) => format!("at {}, for {}", Span(self.at), Span(lasts)),
            (None, Fault::AgentRestart { .. } | Fault::Pause { .. }) => {
                format!("at {}", Span(self.at))
            }
            (None, _) => format!("from {} on", Span(self.at)),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Apiserver { of, mode } => write!(f, "the apiserver on {of} {}", verb(*mode)),
            Fault::Shutdown { of, .. } => write!(f, "the apiserver on {of} shuts down gracefully"),
            Fault::Balancer { mode } => write!(f, "the load balancer {}", verb(*mode)),
            Fault::PowerOff { of } => write!(f, "the power is off for {of}"),
            Fault::AgentStopped { of } => write!(f, "the agent on {of} stops"),
            Fault::AgentKilled { of } => write!(f, "the agent on {of} is killed"),
            Fault::AgentFrozen { of } => write!(f, "the agent on {of} is frozen"),
            Fault::AgentRestart { of } => write!(f, "the agent on {of} restarts"),
            Fault::Partition { of, from, only } => {
                let traffic = match only {
                    None => "the network is cut",
                    Some(Traffic::Api) => "API traffic is blocked",
                    Some(Traffic::Etcd) => "etcd's traffic is blocked",
                    Some(Traffic::Gossip) => "gossip is blocked",
                };
                match from {
                    Some(from) => write!(f, "{traffic} between {of} and {from}"),
                    None => write!(f, "{traffic} between {of} and all others"),
                }
            }
            Fault::Pause { of, length: 0 } => write!(f, "{of} resumes resets"),
            Fault::Pause { of, length } => write!(f, "{of} pauses resets for {}", Span(*length)),
            Fault::DropFlows { of } => write!(f, "a firewall drops the open connections of {of}"),
            Fault::Loss { of, share } => {
                let percent = (share * 1e4).round() / 1e2;
                write!(f, "{percent}% of the packets of {of} are lost")
            }
            Fault::Latency { of, ms } => write!(f, "the packets of {of} take {ms} ms longer"),
            Fault::HeavyClient { of, percent } => {
                write!(
                    f,
                    "a client on {of} adds {percent}% of an even share of the work"
                )
            }
        }
    }
}

/// What a server does in this mode.
fn verb(mode: Mode) -> String {
    let text = match mode {
        Mode::Slow(ms) => return format!("answers {ms} ms later"),
        Mode::Capacity(percent) => return format!("has capacity for {percent}% of an even share"),
        Mode::Ready => "is ready",
        Mode::NotReady => "reports that it is not ready",
        Mode::Overloaded => "answers /readyz with 429",
        Mode::Refusing => "crashes",
        Mode::Hung => "hangs",
        Mode::Dropping => "is unreachable",
        Mode::Starved => "is starved of CPU",
        Mode::EtcdFrozen => "loses etcd",
        Mode::Stuck => "answers only pings",
        Mode::Unauthorized => "answers clients with 401",
        Mode::QueueFull => "drops new connections",
        Mode::WrongCertificate => "is replaced by another cluster's",
        Mode::NotTls => "is replaced by a server without TLS",
    };
    text.to_owned()
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.patterns().iter().map(|name| noun(name)).collect();
        f.write_str(&names.join(", "))
    }
}

fn noun(pattern: &str) -> String {
    if let Some(zone) = zone_of(pattern) {
        return format!("zone {zone}");
    }
    match pattern {
        "*" => "every machine".to_owned(),
        "cp-*" => "every control-plane node".to_owned(),
        "worker-*" => "every worker".to_owned(),
        "balancer" => "the load balancer".to_owned(),
        _ => match pattern.strip_suffix("-*") {
            Some(group) => format!("every {group} node"),
            None => pattern.to_owned(),
        },
    }
}

/// The number in a name such as `zone-0`.
pub(super) fn zone_of(pattern: &str) -> Option<u8> {
    pattern.strip_prefix("zone-")?.parse().ok()
}

/// Lists the names that match these machines, given each machine's name and zone.
pub(super) fn known_names(machines: &[(String, u8)]) -> String {
    let mut groups: BTreeMap<&str, (&str, &str)> = BTreeMap::new();
    for (name, _) in machines {
        let (group, _) = name.rsplit_once('-').unwrap_or((name, ""));
        groups.entry(group).or_insert((name, name)).1 = name;
    }
    let mut names = Vec::new();
    for (first, last) in groups.into_values() {
        if first == last {
            names.push(first.to_owned());
        } else {
            names.push(format!("{first} to {last}"));
        }
    }
    let zones: BTreeSet<u8> = machines.iter().map(|(_, zone)| *zone).collect();
    names.extend(zones.iter().map(|zone| format!("zone-{zone}")));
    names.join(", ")
}
