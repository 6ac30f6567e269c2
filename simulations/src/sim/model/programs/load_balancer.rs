//! The load balancer: round robin over the apiservers that accept connections, which it checks
//! every 2 s.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::proxy::forward::{ConnectionStats, forward};
use prismesh::internal::world::Clock;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::sim::model::state::{Mode, api_address};
use crate::sim::model::world::host::{Host, SimListener, SimStream};
use crate::sim::model::world::tcp::Owner;

/// Interval of health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of a check or dial.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a hung load balancer checks whether the fault is over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn serve(host: Host, listener: SimListener) {
    let (healthy, mut known) = watch::channel(Vec::new());
    let serving = async {
        // The load balancer accepts connections only after the first round of health checks.
        let _ = known.changed().await;
        for turn in 0..usize::MAX {
            if let Ok((client, _)) = listener.next().await {
                let mut backends = known.borrow().clone();
                let first = turn % backends.len().max(1);
                backends.rotate_left(first);
                tokio::spawn(relay(host.clone(), client, backends));
            }
        }
    };
    tokio::join!(check(&host, healthy), serving);
}

async fn check(host: &Host, healthy: watch::Sender<Vec<SocketAddr>>) {
    let state = host.sim.core().state.clone();
    loop {
        let mut open = Vec::new();
        for backend in state.apiservers().map(|server| api_address(server.machine)) {
            if dial(host, &[backend]).await.is_some() {
                open.push(backend);
            }
        }
        healthy.send_replace(open);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Connects to the first of these backends that accepts.
async fn dial(host: &Host, backends: &[SocketAddr]) -> Option<SimStream> {
    for backend in backends {
        if let Ok(Ok(stream)) = timeout(DIAL_TIMEOUT, host.dial(*backend, Owner::Task)).await {
            return Some(stream);
        }
    }
    None
}

async fn relay(host: Host, client: SimStream, backends: Vec<SocketAddr>) {
    let Some(upstream) = dial(&host, &backends).await else {
        return;
    };
    let mut forwarding = pin!(forward(
        Box::new(client),
        Box::new(upstream),
        Arc::new(ConnectionStats::new(Clock::start()))
    ));
    // A hung load balancer forwards nothing, but loses no data.
    let mut pause = pin!(sleep(Duration::ZERO));
    poll_fn(|cx| {
        while hangs(&host) {
            std::task::ready!(pause.as_mut().poll(cx));
            pause.set(sleep(POLL_INTERVAL));
        }
        forwarding.as_mut().poll(cx).map(|_| ())
    })
    .await;
}

fn hangs(host: &Host) -> bool {
    host.sim.core().state.server(host.machine).mode == Mode::Hung
}
