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

use crate::sim::model::state::{Mode, Server};
use crate::sim::model::world::host::{Host, SimListener, SimStream};
use crate::sim::model::world::tcp::Owner;

/// Interval of health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of a check or dial.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a hung load balancer checks whether the fault is over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn serve(
    host: Host,
    listener: SimListener,
    checks_always_pass: watch::Receiver<bool>,
) {
    let (healthy, mut known) = watch::channel(Vec::new());
    let checking = check(host.clone(), healthy, checks_always_pass);
    let serving = async {
        // The load balancer accepts connections only after the first round of health checks.
        let _ = known.changed().await;
        let mut turn = 0_usize;
        loop {
            let Ok((client, _)) = listener.next().await else {
                continue;
            };
            let backends = known.borrow().clone();
            turn = turn.wrapping_add(1);
            // A hung load balancer keeps new clients waiting.
            if hangs(&host) {
                tokio::spawn(hang(host.clone(), client));
            } else if let Some(backend) = backends.get(turn % backends.len().max(1)).copied() {
                tokio::spawn(relay(host.clone(), client, backend));
            }
        }
    };
    tokio::join!(checking, serving);
}

async fn hang(host: Host, client: SimStream) {
    while hangs(&host) && !client.dead() {
        sleep(Duration::from_millis(250)).await;
    }
}

async fn check(
    host: Host,
    healthy: watch::Sender<Vec<SocketAddr>>,
    checks_always_pass: watch::Receiver<bool>,
) {
    loop {
        let backends = own(&host)
            .and_then(|server| server.backends)
            .unwrap_or_default();
        let mut open = Vec::new();
        for backend in backends.iter() {
            if *checks_always_pass.borrow()
                || timeout(DIAL_TIMEOUT, host.dial(*backend, Owner::Task))
                    .await
                    .is_ok_and(|dialled| dialled.is_ok())
            {
                open.push(*backend);
            }
        }
        healthy.send_replace(open);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn relay(host: Host, client: SimStream, backend: SocketAddr) {
    let Ok(Ok(upstream)) = timeout(DIAL_TIMEOUT, host.dial(backend, Owner::Task)).await else {
        return;
    };
    host.sim
        .core()
        .log
        .relayed((upstream.conn, backend), client.conn);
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
    own(host).is_some_and(|server| server.mode == Mode::Hung)
}

fn own(host: &Host) -> Option<Server> {
    let core = host.sim.core();
    core.state
        .servers
        .values()
        .find(|server| server.machine == host.machine && server.backends.is_some())
        .cloned()
}
