//! A client that holds a leader's lease, as kube-scheduler does, with client-go's default times. An
//! informer shares its connection.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

use super::client::{self, Session};
use super::next_record;
use crate::sim::model::log::ClientKind;
use crate::sim::model::wire::{Frame, Verb};
use crate::sim::model::world::host::Host;

/// Time from the end of one renewal to the next, in ms.
pub(super) const RETRY_PERIOD: u64 = 2_000;
/// Timeout of a renewal. The next one uses the same connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Renews the lease forever, and opens another connection when one ends.
pub(crate) async fn leader(host: Host, to: SocketAddr, mut rng: StdRng) {
    loop {
        sleep(Duration::from_millis(rng.random_range(1..=RETRY_PERIOD))).await;
        if !host.sim.core().state.machines[host.machine].up {
            continue;
        }
        if let Some(mut session) = client::open(&host, to, ClientKind::Leader).await {
            let Err(error) = renew(&host, &mut session).await;
            client::ended(&host, session.number, client::of_error(&error));
        }
    }
}

/// Renews the lease until the connection ends.
pub(super) async fn renew(host: &Host, session: &mut Session) -> io::Result<Infallible> {
    let watch = Frame::ask(Verb::Watch, 1).encode();
    session.stream.write_all(&watch).await?;
    let mut stream = 1;
    loop {
        // Each renewal has a new stream, so that a late answer does not count for the next renewal.
        stream += 1;
        let Ok(renewal) = timeout(REQUEST_TIMEOUT, session.ask(Verb::Lease, stream)).await else {
            continue;
        };
        renewal?;
        record_renewal(host);
        let reading = async {
            loop {
                next_record(&mut session.stream, &mut session.read).await?;
            }
        };
        let pause = timeout(Duration::from_millis(RETRY_PERIOD), reading);
        pause.await.unwrap_or(io::Result::Ok(()))?;
    }
}

fn record_renewal(host: &Host) {
    let mut core = host.sim.core();
    let now = core.now;
    let renewals = core.log.leader_leases.entry(host.machine).or_default();
    renewals.push(now);
}
