//! The real prober against a TLS server, and the modelled prober against a modelled apiserver: both
//! must report the same.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest, ProbeResult};
use prismesh::internal::world::{Clock, Prober};
use tokio::time::{Instant, sleep};

use super::server::Server;
use crate::sim::model::programs::prober::SimProber;
use crate::sim::model::state::Mode;
use crate::sim::model::tests::support;
use crate::sim::model::world::Sim;

/// Time limit of probes that must succeed.
const PATIENT: Duration = Duration::from_secs(20);
/// Time limit of probes that must fail by it.
const SHORT: Duration = Duration::from_millis(400);

struct Bench {
    prober: Arc<dyn Prober>,
    apiserver: Apiserver,
}

enum Apiserver {
    Real(Box<Server>),
    Modelled(Sim),
}

impl Bench {
    fn endpoint(&self) -> Endpoint {
        let addr: SocketAddr = match &self.apiserver {
            Apiserver::Real(server) => server.addr,
            Apiserver::Modelled(_) => support::api(1),
        };
        addr.into()
    }

    /// An upper bound of a time. It is exact in the model.
    fn allowed(&self, promised: Duration) -> Duration {
        match self.apiserver {
            Apiserver::Real(_) => lab::time::allowed(promised),
            Apiserver::Modelled(_) => promised,
        }
    }

    fn order(&self) -> ProbeRequest {
        ProbeRequest {
            id: 7,
            endpoint: self.endpoint(),
            server_name: None,
            fresh: false,
            keep: true,
            limits: ProbeLimits::of(PATIENT),
        }
    }

    async fn does(&mut self, mode: Mode) {
        match &mut self.apiserver {
            Apiserver::Real(server) => server.does(mode).await,
            Apiserver::Modelled(sim) => sim.change(|state| state.set_mode(1, mode)),
        }
        // Connections that this ends have ended by then.
        sleep(Duration::from_millis(50)).await;
    }

    async fn probe(&self, order: ProbeRequest) -> ProbeResult {
        let probed = self.prober.probe(order.clone()).await;
        assert_eq!((probed.id, probed.endpoint), (order.id, order.endpoint));
        probed
    }

    /// The result of a regular probe: whether it used a new connection, and the outcome.
    async fn finds(&self) -> (bool, ProbeOutcome) {
        let probed = self.probe(self.order()).await;
        (probed.fresh, probed.outcome)
    }
}

fn real(contract: impl AsyncFnOnce(Bench)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let directory = tempfile::tempdir().expect("a directory");
    runtime.block_on(async {
        let server = Server::start(directory.path()).await;
        let prober = Arc::new(server.prober().await);
        contract(Bench {
            prober,
            apiserver: Apiserver::Real(Box::new(server)),
        })
        .await;
    });
}

fn modelled(contract: impl AsyncFnOnce(Bench)) {
    support::in_virtual_time(support::with_apiserver(support::state(2), 1), async |sim| {
        let prober = Arc::new(SimProber::new(support::host(&sim, 0), Clock::start()));
        contract(Bench {
            prober,
            apiserver: Apiserver::Modelled(sim),
        })
        .await;
    });
}

macro_rules! holds_for_both {
    ($($name:ident)*) => {
        mod the_real_prober {
            $(#[test] fn $name() { super::real(super::$name); })*
        }
        mod the_modelled_prober {
            $(#[test] fn $name() { super::modelled(super::$name); })*
        }
    };
}

holds_for_both! {
    one_connection_serves_many_probes
    the_status_of_the_apiserver_is_reported
    a_closed_port_is_refused
    a_server_without_tls_is_reported
    a_certificate_of_another_ca_is_not_trusted
    a_hang_takes_the_timeout_and_the_kept_connection
    a_late_answer_is_ignored
    the_round_trip_is_that_of_the_dial_or_of_the_answer
    a_closed_kept_connection_is_followed_by_a_fresh_probe
    a_fresh_probe_replaces_the_kept_connection
    a_probe_without_keep_keeps_no_connection
    a_forgotten_endpoint_is_dialled_again
    a_kept_connection_is_not_used_for_another_server_name
}

fn answered(code: u16) -> ProbeOutcome {
    ProbeOutcome::Status {
        code,
        expired: false,
    }
}

async fn one_connection_serves_many_probes(bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    for _ in 0..5 {
        assert_eq!(bench.finds().await, (false, answered(200)));
    }
}

async fn the_status_of_the_apiserver_is_reported(mut bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    for (mode, code) in [
        (Mode::NotReady, 500),
        (Mode::Overloaded, 429),
        (Mode::Ready, 200),
    ] {
        bench.does(mode).await;
        assert_eq!(bench.finds().await, (false, answered(code)));
    }
}

async fn a_closed_port_is_refused(mut bench: Bench) {
    bench.does(Mode::Refusing).await;
    let probed = bench.probe(bench.order()).await;
    assert_eq!(
        (probed.fresh, probed.outcome, probed.rtt),
        (true, ProbeOutcome::Refused, None)
    );
    bench.does(Mode::Ready).await;
    assert_eq!(bench.finds().await, (true, answered(200)));
}

async fn a_server_without_tls_is_reported(mut bench: Bench) {
    bench.does(Mode::NotTls).await;
    assert_eq!(bench.finds().await, (true, ProbeOutcome::NotTls));
    assert_eq!(
        bench.finds().await,
        (true, ProbeOutcome::NotTls),
        "such a connection is not kept"
    );
}

async fn a_certificate_of_another_ca_is_not_trusted(mut bench: Bench) {
    bench.does(Mode::WrongCertificate).await;
    for _ in 0..2 {
        let (fresh, outcome) = bench.finds().await;
        assert!(
            fresh && matches!(outcome, ProbeOutcome::Untrusted(_)),
            "{outcome:?}"
        );
    }
}

async fn a_hang_takes_the_timeout_and_the_kept_connection(mut bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    bench.does(Mode::Hung).await;
    for fresh in [false, true, true] {
        let begun = Instant::now();
        let probed = bench
            .probe(ProbeRequest {
                limits: ProbeLimits::of(SHORT),
                ..bench.order()
            })
            .await;
        let outcome = if fresh {
            ProbeOutcome::HandshakeTimedOut { hung: true }
        } else {
            ProbeOutcome::AnswerTimedOut
        };
        assert_eq!((probed.fresh, probed.outcome), (fresh, outcome));
        assert!((SHORT..bench.allowed(SHORT * 2)).contains(&begun.elapsed()));
    }
    bench.does(Mode::Ready).await;
    assert_eq!(bench.finds().await, (true, answered(200)));
}

async fn a_late_answer_is_ignored(mut bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    bench.does(Mode::Slow(600)).await;
    let probed = bench
        .probe(ProbeRequest {
            limits: ProbeLimits::of(SHORT),
            ..bench.order()
        })
        .await;
    assert_eq!(
        (probed.fresh, probed.outcome, probed.rtt),
        (false, ProbeOutcome::AnswerTimedOut, None)
    );
    bench.does(Mode::Ready).await;
    assert_eq!(
        bench.finds().await,
        (true, answered(200)),
        "the late answer is ignored"
    );
}

async fn the_round_trip_is_that_of_the_dial_or_of_the_answer(mut bench: Bench) {
    let slow = Duration::from_millis(600);
    bench.does(Mode::Slow(600)).await;
    let begun = Instant::now();
    let dialled = bench.probe(bench.order()).await;
    assert_eq!((dialled.fresh, dialled.outcome), (true, answered(200)));
    assert!(
        dialled.rtt.expect("measured") + slow <= begun.elapsed(),
        "{:?}",
        dialled.rtt
    );
    let kept = bench.probe(bench.order()).await;
    assert_eq!((kept.fresh, kept.outcome), (false, answered(200)));
    assert!(
        (slow..bench.allowed(slow * 2)).contains(&kept.rtt.expect("measured")),
        "{:?}",
        kept.rtt
    );
}

async fn a_closed_kept_connection_is_followed_by_a_fresh_probe(mut bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    bench.does(Mode::Refusing).await;
    bench.does(Mode::Ready).await;
    let probed = bench.probe(bench.order()).await;
    assert_eq!(
        (probed.fresh, probed.outcome, probed.rtt),
        (false, ProbeOutcome::Stale, None)
    );
    assert_eq!(bench.finds().await, (true, answered(200)));
}

async fn a_fresh_probe_replaces_the_kept_connection(bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    let probed = bench
        .probe(ProbeRequest {
            fresh: true,
            ..bench.order()
        })
        .await;
    assert_eq!((probed.fresh, probed.outcome), (true, answered(200)));
    assert_eq!(bench.finds().await, (false, answered(200)));
}

async fn a_probe_without_keep_keeps_no_connection(bench: Bench) {
    for fresh in [true, true] {
        let probed = bench
            .probe(ProbeRequest {
                keep: false,
                ..bench.order()
            })
            .await;
        assert_eq!((probed.fresh, probed.outcome), (fresh, answered(200)));
    }
}

async fn a_forgotten_endpoint_is_dialled_again(bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    bench.prober.forget(bench.endpoint());
    assert_eq!(bench.finds().await, (true, answered(200)));
}

async fn a_kept_connection_is_not_used_for_another_server_name(bench: Bench) {
    assert_eq!(bench.finds().await, (true, answered(200)));
    let other = ProbeRequest {
        server_name: Some("kubernetes.default".to_owned()),
        ..bench.order()
    };
    let probed = bench.probe(other.clone()).await;
    assert_eq!((probed.fresh, probed.outcome), (true, answered(200)));
    let probed = bench.probe(other).await;
    assert_eq!((probed.fresh, probed.outcome), (false, answered(200)));
}
