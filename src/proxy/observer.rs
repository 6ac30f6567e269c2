//! Tells [`redials`](super::redials) what becomes of an established HTTP/2 connection: whether its
//! client uses it, and when it is lost.
//!
//! The bytes are encrypted, but their order shows a use. Every HTTP/2 client acknowledges the server's
//! settings, which follow the handshake. A client that closes a connection unused sends only an alert.

use std::pin::Pin;
use std::task::Context;

use tokio::time::{Sleep, sleep};

use super::ProxyState;
use super::forward::{ConnectionStats, EndedBy};
use super::handover::Route;
use super::redials::{Client, Turn};
use crate::engine::policy::OLD_CONNECTION_AGE;
use crate::world::Stream;

/// An alert in TLS 1.3. An acknowledgement of settings has 31 bytes. Older versions have another
/// handshake, in which every connection looks used.
const ALERT_BYTES: u64 = 24;

pub(super) struct Observer<'s> {
    shared: &'s ProxyState,
    hello_bytes: Option<usize>,
    /// Until the connection is old. The client is looked up then, because its socket may be gone by
    /// the time of the loss, and because short connections must not pay for that.
    youth: Option<Pin<Box<Sleep>>>,
    client: Option<Client>,
    turn: Option<(Turn, Stage)>,
}

/// What the connection waits for, with its counts of bytes when that began.
#[derive(Clone, Copy)]
enum Stage {
    ClientsFinished { sent: u64, received: u64 },
    ServersSettings { received: u64 },
    Acknowledgement { sent: u64 },
}

impl<'s> Observer<'s> {
    pub(super) fn new(
        shared: &'s ProxyState,
        route: &Route,
        stats: &ConnectionStats,
        turn: Option<Turn>,
    ) -> Observer<'s> {
        let youth = || Box::pin(sleep(OLD_CONNECTION_AGE.saturating_sub(stats.age())));
        let (sent, received) = (stats.to_upstream(), stats.to_client());
        Observer {
            shared,
            hello_bytes: route.hello_bytes,
            youth: route.is_http2.then(youth),
            client: None,
            turn: turn.map(|turn| (turn, Stage::ClientsFinished { sent, received })),
        }
    }

    /// Call this after each step that has forwarded first to the upstream, and then to the client.
    pub(super) fn look(
        &mut self,
        cx: &mut Context<'_>,
        client: &dyn Stream,
        stats: &ConnectionStats,
        end: Option<EndedBy>,
    ) {
        if let Some((turn, stage)) = self.turn.take() {
            match (stage.next(stats.to_upstream(), stats.to_client()), end) {
                (None, _) => turn.was_needed(),
                (Some(stage), None) => self.turn = Some((turn, stage)),
                (Some(Stage::ClientsFinished { .. }), _) | (_, Some(EndedBy::Upstream)) => {}
                (Some(_), Some(EndedBy::Client)) => {
                    if !self.shared.routing.borrow().holds_resets {
                        turn.was_wasted();
                    }
                }
            }
        }
        if end.is_some() {
            self.record_loss();
        } else if (self
            .youth
            .take_if(|youth| youth.as_mut().poll(cx).is_ready()))
        .is_some()
        {
            self.client = client.origin().map(|origin| Client {
                origin,
                hello_bytes: self.hello_bytes,
            });
        }
    }

    fn record_loss(&mut self) {
        if let Some(client) = self.client.take() {
            self.shared.redials.record_loss(client);
        }
    }
}

impl Drop for Observer<'_> {
    fn drop(&mut self) {
        self.record_loss();
    }
}

impl Stage {
    /// The stage at these counts; [`None`] if the client has used the connection.
    fn next(self, sent_now: u64, received_now: u64) -> Option<Stage> {
        let has_spoken_since = |sent: u64| sent_now > sent + ALERT_BYTES;
        match self {
            Stage::ClientsFinished { sent, received } if has_spoken_since(sent) => {
                Stage::ServersSettings { received }.next(sent_now, received_now)
            }
            Stage::ClientsFinished { sent, .. } => Some(Stage::ClientsFinished {
                sent,
                received: received_now,
            }),
            Stage::ServersSettings { received } if received_now > received => {
                Some(Stage::Acknowledgement { sent: sent_now })
            }
            Stage::Acknowledgement { sent } if has_spoken_since(sent) => None,
            _ => Some(self),
        }
    }
}
