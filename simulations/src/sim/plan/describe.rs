//! Describes faults in words: `apiserver: {of: cp-1, mode: hung}` becomes "apiserver of cp-1
//! hangs".

use std::fmt;

use serde::Serialize;

use super::Fault;
use crate::sim::model::state::{Mode, Traffic};

/// Maximum number of names that are listed.
const NAMED: usize = 4;

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe_fault(self))
    }
}

fn describe_fault(fault: &Fault) -> String {
    match fault {
        Fault::Apiserver { of, mode } => {
            format!("apiserver of {} {}", names(of), describe_mode(*mode))
        }
        Fault::Drain { of } => format!("apiserver of {} drains and closes", names(of)),
        Fault::GracefulStop { of, serves_on } => {
            format!(
                "apiserver of {} closes its port, and open connections after {serves_on} ms",
                names(of)
            )
        }
        Fault::Flap { of, period } => format!(
            "apiserver of {} crashes and returns every {period} ms",
            names(of)
        ),
        Fault::Impostor { of, mode } => {
            format!(
                "another program at the address of the apiserver of {} {}",
                names(of),
                describe_mode(*mode)
            )
        }
        Fault::Balancer { mode } => format!("the load balancer {}", describe_mode(*mode)),
        Fault::BalancerChecksPass => "the load balancer's checks always succeed".to_owned(),
        Fault::Dns { silent } => {
            format!("DNS {}", if *silent { "does not answer" } else { "fails" })
        }
        Fault::Machine { of } => format!("{} loses power", names(of)),
        Fault::Stall { of } => format!("agent of {} is suspended", names(of)),
        Fault::AgentKilled { of } => format!("agent of {} killed", names(of)),
        Fault::LaterBuild { of } => format!("agent of {} is replaced by a later build", names(of)),
        Fault::AgentRestart { of } => format!("agent of {} restarted", names(of)),
        Fault::AgentHandover { of } => format!("agent of {} restarted with a handover", names(of)),
        Fault::Join { of } => format!("{} joins", names(of)),
        Fault::Leave { of } => format!("{} leaves for good", names(of)),
        Fault::Readdress { of } => format!("{} returns with another address", names(of)),
        _ => of_networks(fault),
    }
}

fn of_networks(fault: &Fault) -> String {
    match fault {
        Fault::Family { of, ipv6 } => format!(
            "{} does not work for {}",
            if *ipv6 { "IPv6" } else { "IPv4" },
            names(of)
        ),
        Fault::Partition {
            from,
            to,
            both,
            class,
        } => {
            let what = class.map_or("nothing", |class| {
                if class == Traffic::Api {
                    "no API traffic"
                } else {
                    "no gossip"
                }
            });
            let to = if to.is_empty() {
                "all others".to_owned()
            } else {
                names(to)
            };
            let (start, link) = if *both {
                ("between", "and")
            } else {
                ("from", "to")
            };
            format!("{what} passes {start} {} {link} {to}", names(from))
        }
        Fault::Forbid { of, to } => format!(
            "the kernel of {} forbids new connections to {}",
            names(of),
            names(to)
        ),
        Fault::Loss { of, share } => {
            format!("{} loses {:.0}% of its packets", names(of), share * 100.0)
        }
        Fault::Latency { of, to, ms } => {
            let to = if to.is_empty() {
                "all others".to_owned()
            } else {
                names(to)
            };
            format!("packets between {} and {to} take {ms} ms longer", names(of))
        }
        Fault::Jitter { of, share } => format!(
            "packet delays of {} vary by {:.0}%",
            names(of),
            share * 100.0
        ),
        Fault::Mtu { of, bytes } => {
            format!("datagrams of {} above {bytes} bytes are dropped", names(of))
        }
        Fault::SegmentHole { from, to, bytes } => {
            format!(
                "TCP segments from {} to {} above {bytes} bytes are dropped",
                names(from),
                names(to)
            )
        }
        Fault::Disorder { of, share } => {
            format!(
                "{:.0}% of the datagrams of {} are duplicated or delayed",
                share * 100.0,
                names(of)
            )
        }
        _ => of_state(fault),
    }
}

fn of_state(fault: &Fault) -> String {
    match fault {
        Fault::StateLost { of } => format!("{} loses its state directory", names(of)),
        Fault::StateRestored { of, from } => format!(
            "state directory of {} is restored as it was at {from} ms",
            names(of)
        ),
        Fault::Cloned { of, from } => format!("{of} becomes a copy of {from}"),
        Fault::ClockJump { of, by } => format!("clock of {} jumps by {by} ms", names(of)),
        Fault::Configure { of, .. } => format!("another configuration is loaded on {}", names(of)),
        Fault::RotatingName { of } => format!(
            "the load balancer's name resolves to {}, one at a time",
            names(of)
        ),
        Fault::NewCa => "the cluster gets another CA".to_owned(),
        Fault::NextCa => "there is a new CA".to_owned(),
        Fault::Reissue { of } => format!(
            "apiserver of {} presents a certificate of the newest CA",
            names(of)
        ),
        Fault::GiveCa { of, old_too: true } => format!(
            "the newest CA and the previous CA are installed on {}",
            names(of)
        ),
        Fault::GiveCa { of, .. } => format!("the newest CA is installed on {}", names(of)),
        Fault::LoseCa { of } => format!("the CA file is deleted on {}", names(of)),
        Fault::RemoveMember { of, at } => format!(
            "an administrator removes {} from the cluster, at {at}",
            names(of)
        ),
        Fault::AdminDrain { of, at, .. } => {
            format!("an administrator drains {}, at {at}", names(of))
        }
        Fault::Keyring { of, step } => format!("key rotation at {}: {step}", names(of)),
        Fault::Hostile { node, act } => format!("{node} attacks: {}", as_written(act)),
        Fault::Expired { of } => {
            format!("certificate of the apiserver of {} has expired", names(of))
        }
        Fault::BalancerMoves => "the load balancer moves to another address".to_owned(),
        other => as_written(other),
    }
}

/// The name in plan files, for what has no description.
fn as_written(what: &impl Serialize) -> String {
    let value = serde_json::to_value(what).unwrap_or_default();
    let name = value
        .as_object()
        .and_then(|fields| fields.keys().next().cloned())
        .or(value.as_str().map(str::to_owned));
    name.unwrap_or_default().replace('-', " ")
}

fn describe_mode(mode: Mode) -> String {
    match mode {
        Mode::Ready => "serves".to_owned(),
        Mode::NotReady => "reports that it is not ready".to_owned(),
        Mode::DeniesReadyz(status) => format!("answers /readyz with {status}"),
        Mode::Hung => "hangs".to_owned(),
        Mode::Refusing => "refuses connections".to_owned(),
        Mode::Dropping => "drops all packets".to_owned(),
        Mode::Unrouted => "can be reached only from its own machine".to_owned(),
        Mode::Slow(ms) => format!("answers {ms} ms later"),
        Mode::Capacity(percent) => format!("can bear {percent}% of its load"),
        Mode::WrongCertificate => "presents a wrong certificate".to_owned(),
        Mode::NotTls => "speaks no TLS".to_owned(),
        Mode::LateReadyz(min, max) => format!("answers /readyz after {min} to {max} ms"),
        Mode::EtcdFrozen => "gets no answer from etcd".to_owned(),
        Mode::Closed => "closes its port and keeps open connections".to_owned(),
        Mode::NotReading => "does not read uploads".to_owned(),
        Mode::QueueFull => "has a full accept queue".to_owned(),
        Mode::NoDescriptors => "has no file descriptors left".to_owned(),
        Mode::UnsupportedCertificate => {
            "presents a certificate with an unsupported algorithm".to_owned()
        }
        other => format!("is {}", as_written(&other)),
    }
}

fn names(named: &[String]) -> String {
    match named.len() {
        0 => "all nodes".to_owned(),
        all if all > NAMED => format!("{} and {} more", named[..NAMED].join(", "), all - NAMED),
        _ => named.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::plan::named;

    #[test]
    fn a_fault_is_described_with_its_nodes() {
        assert_eq!(
            Fault::Apiserver {
                of: named("cp-1"),
                mode: Mode::Hung
            }
            .to_string(),
            "apiserver of cp-1 hangs"
        );
        assert_eq!(describe_mode(Mode::Gone), "is gone");
        let many: Vec<String> = (1..=6).map(|number| format!("worker-{number}")).collect();
        assert_eq!(
            names(&many),
            "worker-1, worker-2, worker-3, worker-4 and 2 more"
        );
    }
}
