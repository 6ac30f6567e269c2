//! A client that holds a leader's lease, as kube-scheduler does, with client-go's default times.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::client::{self, Session};
use super::next_record;
use crate::sim::model::log::ClientKind;
use crate::sim::model::wire::Verb;
use crate::sim::model::world::host::Host;

/// Time from the end of one renewal to the next, in ms.
const RETRY_PERIOD: u64 = 2_000;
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
            let error = loop {
                if let Err(error) = renew(&mut session).await {
                    break error;
                }
            };
            client::ended(&host, session.number, client::of_error(&error));
        }
    }
}

/// Sends one renewal, and waits until the next one is due.
async fn renew(session: &mut Session) -> io::Result<()> {
    let renewal = timeout(REQUEST_TIMEOUT, session.ask(Verb::Lease, 1));
    renewal.await.unwrap_or(Ok(()))?;
    let reading = async {
        loop {
            next_record(&mut session.stream, &mut session.read).await?;
        }
    };
    let pause = timeout(Duration::from_millis(RETRY_PERIOD), reading);
    pause.await.unwrap_or(Ok(()))
}
