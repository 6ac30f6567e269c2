//! When a probe uses the connection of an earlier one.

use std::time::Duration;

use rustix::io::Errno;

use super::fixture::*;
use crate::engine::event::ProbeOutcome;
use crate::world::Prober as _;

const NEVER: Duration = Duration::ZERO;
const LONG: Duration = Duration::from_hours(1);

/// The outcome of the last probe, if the server accepts only one connection.
async fn last_outcome(behaviour: Behaviour, reuses: &[Duration]) -> Option<ProbeOutcome> {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let server = Server::tls(ca.server(&["kubernetes"], VALID).tls(), behaviour).await;
    let refusal = |_| ScriptedDial::Fails(Duration::ZERO, Errno::CONNREFUSED);
    let dials = std::iter::once(ScriptedDial::Connects).chain(reuses.iter().map(refusal));
    fixture.net.script.lock().unwrap().extend(dials);
    let (prober, mut outcome) = (fixture.prober().await, None);
    for reuse in reuses {
        let mut request = request(server.endpoint);
        request.limits.reuse = *reuse;
        outcome = Some(prober.probe(request).await.outcome);
    }
    outcome
}

#[tokio::test]
async fn a_connection_serves_again_only_while_each_probe_allows_its_age() {
    for code in [200, 500] {
        for (reuses, expected) in [
            (&[LONG, LONG, LONG][..], answered(code)),
            (&[NEVER, LONG], ProbeOutcome::Refused),
            (&[LONG, NEVER], ProbeOutcome::Refused),
            (&[LONG, NEVER, LONG], ProbeOutcome::Refused),
            (&[LONG, Duration::from_nanos(1)], ProbeOutcome::Refused),
        ] {
            let found = last_outcome(Behaviour::Answers(status(code)), reuses).await;
            assert_eq!(found, Some(expected), "{reuses:?}");
        }
    }
}

#[tokio::test]
async fn a_new_connection_decides_if_the_server_has_closed_the_old_one() {
    let announced = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok";
    for answer in [status(200), announced.to_owned()] {
        let found = last_outcome(Behaviour::AnswersOnce(answer), &[LONG, LONG]).await;
        assert_eq!(found, Some(ProbeOutcome::Refused));
    }
}

#[tokio::test]
async fn a_new_ca_applies_to_the_next_probe() {
    let ca = TestCa::new();
    let tls = ca.server(&["kubernetes"], VALID).tls();
    let server = Server::tls(tls, Behaviour::Answers(status(200))).await;
    let prober = Fixture::with_ca(&ca).prober().await;
    let mut request = request(server.endpoint);
    request.limits.reuse = LONG;
    assert_eq!(prober.probe(request.clone()).await.outcome, answered(200));
    prober.replace(Fixture::with_ca(&TestCa::named("another")).trust());
    let found = prober.probe(request).await.outcome;
    assert!(matches!(found, ProbeOutcome::Untrusted(_)), "{found:?}");
}
