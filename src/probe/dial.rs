//! The dial of a new connection, for a probe or for pings.

use std::io;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, interval_at};

use super::outcome;
use super::timeout::within;
use crate::engine::Endpoint;
use crate::engine::event::{ProbeOutcome, ProbeRequest};
use crate::world::{Net, Stream};

/// Maximum number of dials per connection, so that one lost SYN does not fail a probe.
const MAX_DIALS: u32 = 3;

/// A connected stream, and the round-trip time of its TCP handshake.
type Dialled = (Box<dyn Stream>, Duration);

/// Connects to the endpoint within the request's dial timeout.
///
/// # Errors
/// `DialTimedOut`, or the outcome of the last dial to fail.
pub async fn dial(net: &dyn Net, request: &ProbeRequest) -> Result<Dialled, ProbeOutcome> {
    let limit = request.limits.dial;
    // The kernel takes a second to retransmit a lost SYN, so start further dials while the first is
    // pending. They all start in the first half of the timeout, to leave them time to connect.
    let dials = dial_repeatedly(net, request.endpoint, limit / 2 / MAX_DIALS);
    let dialled = within(limit, dials)
        .await
        .ok_or(ProbeOutcome::DialTimedOut)?;
    dialled.map_err(|error| outcome::of_dial(&error))
}

async fn dial_repeatedly(net: &dyn Net, to: Endpoint, delay: Duration) -> io::Result<Dialled> {
    let mut dials = FuturesUnordered::from_iter([timed_connect(net, to)]);
    let mut started = 1;
    let mut again = interval_at(Instant::now() + delay, delay);
    loop {
        tokio::select! {
            biased;
            Some(connected) = dials.next() => {
                if connected.is_ok() || dials.is_empty() {
                    return connected;
                }
            }
            _ = again.tick(), if started < MAX_DIALS => {
                started += 1;
                dials.push(timed_connect(net, to));
            }
        }
    }
}

async fn timed_connect(net: &dyn Net, to: Endpoint) -> io::Result<Dialled> {
    let begun = Instant::now();
    let stream = net.connect(to.addr()).await?;
    let rtt = stream.round_trip().unwrap_or_else(|| begun.elapsed());
    Ok((stream, rtt))
}
