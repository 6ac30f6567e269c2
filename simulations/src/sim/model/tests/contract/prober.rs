//! The real prober against a TLS server, and the modelled prober against a modelled apiserver: both
//! must report the same.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest};
use prismesh::internal::world::{Clock, Prober};
use tokio::time::{Instant, sleep};

use super::server::Server;
use crate::sim::model::programs::prober::SimProber;
use crate::sim::model::state::Mode;
use crate::sim::model::tests::support;
use crate::sim::model::world::Sim;

/// Time limit of probes that must succeed.
const PATIENT: Duration = Duration::from_secs(20);
/// Timeout for probes that are expected to time out.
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

    /// How long an operation may take: `promised` in the model, with extra slack on real sockets.
    fn allowed(&self, promised: Duration) -> Duration {
        match self.apiserver {
            Apiserver::Real(_) => lab::time::allowed(promised),
            Apiserver::Modelled(_) => promised,
        }
    }

    fn order(&self) -> ProbeRequest {
        ProbeRequest {
            endpoint: self.endpoint(),
            server_name: None,
            is_load_balancer: false,
            limits: ProbeLimits::of(PATIENT),
        }
    }

    async fn does(&mut self, mode: Mode) {
        match &mut self.apiserver {
            Apiserver::Real(server) => server.does(mode).await,
            Apiserver::Modelled(sim) => sim.change(|state| state.set_mode(1, mode)),
        }
        // Give the mode change time to close the affected connections.
        sleep(Duration::from_millis(50)).await;
    }

    async fn probe(&self, limit: Duration) -> ProbeOutcome {
        let mut request = self.order();
        request.limits = ProbeLimits::of(limit);
        self.prober.probe(request).await.outcome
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
    a_probe_reports_what_the_apiserver_does
    a_hang_takes_the_timeout
}

fn answered(code: u16) -> ProbeOutcome {
    ProbeOutcome::Status {
        code,
        expired: false,
    }
}

async fn a_probe_reports_what_the_apiserver_does(mut bench: Bench) {
    let untrusted = ProbeOutcome::Untrusted(String::new());
    for (mode, expected) in [
        (Mode::NotReady, answered(500)),
        (Mode::Overloaded, answered(429)),
        (Mode::Refusing, ProbeOutcome::Refused),
        (Mode::WrongCertificate, untrusted.clone()),
        (Mode::NotTls, ProbeOutcome::NotTls),
        (Mode::Ready, answered(200)),
    ] {
        bench.does(mode).await;
        let outcome = match bench.probe(PATIENT).await {
            ProbeOutcome::Untrusted(_) => untrusted.clone(),
            outcome => outcome,
        };
        assert_eq!(outcome, expected, "{mode:?}");
    }
}

async fn a_hang_takes_the_timeout(mut bench: Bench) {
    bench.does(Mode::Hung).await;
    let begun = Instant::now();
    assert_eq!(bench.probe(SHORT).await, ProbeOutcome::HandshakeTimedOut);
    assert!((SHORT..bench.allowed(SHORT * 2)).contains(&begun.elapsed()));
    bench.does(Mode::Ready).await;
    assert_eq!(bench.probe(PATIENT).await, answered(200));
}
