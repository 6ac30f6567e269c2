//! Puts the journal's entries into words. An entry states who did what, and concludes nothing.

use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;

use super::entry::{Entry, Sight, Topic};
use crate::engine::Endpoint;
use crate::engine::event::ResetReason;
use crate::gossip::actions::{ActionKind, Subject};
use crate::support::text::duration;

impl Entry {
    /// The word for scripts.
    pub(crate) fn kind(&self) -> &'static str {
        match self.topic {
            Topic::Seen(Sight::NotReady(_)) => "not_ready",
            Topic::Seen(Sight::Ready) => "ready",
            Topic::Seen(Sight::Paused(_)) => "paused",
            Topic::Seen(Sight::Resumed | Sight::Overruled) => "resumed",
            Topic::Seen(Sight::PauseExpired) => "pause_expired",
            Topic::Done(subject) => subject.kind.as_str(),
        }
    }

    /// The reason of an eviction.
    pub(crate) fn reason(&self) -> Option<&'static str> {
        match self.topic {
            Topic::Done(subject) => subject.reason.map(ResetReason::as_str),
            Topic::Seen(_) => None,
        }
    }

    fn server_in_words(&self) -> String {
        match self.server.parse::<SocketAddr>().map(Endpoint::from) {
            Ok(server) if self.is_load_balancer => {
                format!("the {} {server}", server.kind_of_balancer())
            }
            _ => self.server.clone(),
        }
    }

    fn describe(&self, subject: Subject) -> String {
        let (server, totals) = (self.server_in_words(), self.totals());
        let who = match (totals.nodes, self.nodes().next()) {
            (1, Some(name)) => name.to_owned(),
            (1, None) => "a node".to_owned(),
            (count, _) if self.is_partial || self.awaits_nodes => format!("at least {count} nodes"),
            (count, _) => format!("{count} nodes"),
        };
        let reason = self.reason().unwrap_or("unknown");
        let mut text = match subject.kind {
            ActionKind::Evicted => format!("{who} left {server} ({reason})"),
            ActionKind::HeldBySetting => {
                format!("{who} stayed on {server} ({reason}), because `evict` is false")
            }
            ActionKind::HeldByPause => {
                format!("{who} stayed on {server} ({reason}), because of the pause")
            }
            ActionKind::Stayed => {
                format!("{who} stayed on {server} (slow), for lack of a better apiserver")
            }
            ActionKind::Rebalanced => format!("{who} rebalanced clients of {server}"),
            ActionKind::FellBack => format!("{who} fell back to the load balancer or local proxy"),
            ActionKind::RedirectExpired => format!("the redirect expired on {who}"),
            ActionKind::Stalled => format!(
                "the redirect expired on {who}, because the agent or its machine stood still"
            ),
            ActionKind::NoApiserver => {
                format!("{who} ended the redirect, because no apiserver answered")
            }
            ActionKind::NoCapacity => {
                format!("{who} ended the redirect, because max-connections was reached")
            }
            ActionKind::Silent => format!("this node no longer heard {who}"),
            ActionKind::Returned => format!("this node heard {who} again"),
            ActionKind::ResetBypassing => format!("{who} reset clients that bypassed the agent"),
            ActionKind::ResetLost => format!("{who} reset clients that had lost the agent"),
            ActionKind::Crashed => {
                format!("the agent on {who} started after a crash or a loss of power")
            }
            ActionKind::LostHandover => format!("a restart of the agent on {who} cut its clients"),
            ActionKind::Stopped => format!("the agent on {who} stopped, and cut its clients"),
            ActionKind::EvictionsOff => format!("`evict` is false on {who}"),
            ActionKind::EvictionsOn => format!("`evict` is true again on {who}"),
        };
        let ends_a_process = matches!(
            subject.kind,
            ActionKind::Crashed | ActionKind::LostHandover | ActionKind::Stopped
        );
        if ends_a_process && totals.processes > totals.nodes as u64 {
            text += &format!(", {} times", totals.processes);
        }
        let connections =
            |count| format!("{count} connection{}", if count == 1 { "" } else { "s" });
        text += &match [totals.connections, totals.in_pods] {
            [0, 0] => String::new(),
            [count, 0] => format!(": {}", connections(count)),
            [0, in_pods] => format!(": {} in pods", connections(in_pods)),
            [count, in_pods] => format!(": {}, and {in_pods} in pods", connections(count)),
        };
        text
    }
}

impl Display for Entry {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let server = self.server_in_words();
        match &self.topic {
            Topic::Seen(Sight::NotReady(evidence)) => {
                write!(f, "{server} is not ready for this node: {evidence}")
            }
            Topic::Seen(Sight::Ready) => write!(f, "{server} is ready again"),
            Topic::Seen(Sight::Paused(length)) => {
                write!(
                    f,
                    "resets are paused for {}",
                    duration(length.as_secs_f64())
                )
            }
            Topic::Seen(Sight::Resumed) => f.write_str("resets are resumed"),
            Topic::Seen(Sight::PauseExpired) => f.write_str("the pause has expired"),
            Topic::Seen(Sight::Overruled) => f.write_str("the pause is overruled"),
            Topic::Done(subject) => f.write_str(&self.describe(*subject)),
        }?;
        match &self.ordered_by {
            Some(node) => write!(f, ", requested on {node}"),
            None => Ok(()),
        }
    }
}
