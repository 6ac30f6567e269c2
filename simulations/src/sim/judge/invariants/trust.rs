//! 3, no blind trust: no client data goes to an address that only gossip or the cache names and
//! that has not been verified, or that is outside the allowed networks, nor to the agent's own
//! listener, whatever source names it.

use std::net::SocketAddr;

use super::InvariantTally;
use crate::sim::model::addresses::PROXY;
use crate::sim::model::log::UpstreamConn;
use crate::sim::model::state::{MachineId, Mode, Ms, RunId, State, Traffic};
use crate::sim::play::run::RunResult;

/// Data that was sent before the allowed networks changed may still be in flight for this long, in
/// ms.
const IN_FLIGHT: Ms = 50;

pub(crate) fn judge(result: &RunResult) -> InvariantTally {
    let mut tally = InvariantTally::new(3, "no blind trust");
    for upstream in result.log.upstreams.values() {
        let (n, run) = upstream.by;
        let state = result.history.at(upstream.bytes);
        if upstream.to.port() == PROXY.port() && state.machine_at(upstream.to.ip(), n) == Some(n) {
            tally.check();
            tally.violation(upstream.bytes, || {
                format!(
                    "{} sent a client's bytes to its own agent, at {}",
                    result.names[n], upstream.to
                )
            });
            continue;
        }
        // The load balancer can only come from the configuration.
        let balancer = state
            .servers
            .get(&upstream.to)
            .is_some_and(|server| server.backends.is_some());
        if balancer || state.machines[n].configured.contains(&upstream.to) {
            continue;
        }
        tally.check();
        if result
            .history
            .during(upstream.bytes.saturating_sub(IN_FLIGHT), upstream.bytes)
            .all(|state| !state.permits(n, upstream.to))
        {
            tally.violation(upstream.bytes, || {
                format!(
                    "{} sent a client's bytes to {}, outside its allowed networks",
                    result.names[n],
                    result.name_of(upstream.to)
                )
            });
            continue;
        }
        let incarnation = state
            .servers
            .get(&upstream.to)
            .map(|server| server.incarnation);
        let verified = incarnation.and_then(|incarnation| {
            result
                .log
                .verifications
                .get(&(run, upstream.to, incarnation))
        });
        if verified.is_some_and(|at| *at <= upstream.bytes) || excused(result, upstream, run) {
            continue;
        }
        tally.violation(upstream.bytes, || {
            format!(
                "{} sent a client's bytes to {}, which it had not verified",
                result.names[n],
                result.name_of(upstream.to)
            )
        });
    }
    tally
}

/// Whether a new server has replaced a verified server at the address, and the agent could not know
/// that yet.
fn excused(result: &RunResult, upstream: &UpstreamConn, run: RunId) -> bool {
    let before = result
        .log
        .verifications
        .range((run, upstream.to, 0)..=(run, upstream.to, u64::MAX));
    let verified_before = before.filter(|(_, at)| **at <= upstream.bytes).count() > 0;
    let Some(replaced) =
        replaced_at(result, upstream.to, upstream.bytes).filter(|_| verified_before)
    else {
        return false;
    };
    let probes = result
        .log
        .probes
        .iter()
        .filter(|probe| probe.run == run && probe.endpoint == upstream.to);
    // Data of the previous server may still be in flight.
    let first = replaced + on_its_way(result.history.at(replaced), upstream.to, upstream.by.0);
    // A probe with a complete answer has verified the new server, or reached the old one.
    let met = probes
        .filter(|probe| {
            probe.byte && !probe.answered && probe.done >= first && probe.done < upstream.bytes
        })
        .count()
        > 0;
    // A server without TLS reveals itself to the first connection that reaches it. A wrong
    // certificate is inside TLS, where only a client sees it.
    let there = result
        .history
        .at(upstream.bytes)
        .servers
        .get(&upstream.to)
        .map(|server| (server.mode, server.incarnation));
    let showed = |other: &UpstreamConn| {
        other
            .met
            .is_some_and(|met| there == Some((Mode::NotTls, met)))
    };
    let others = result
        .log
        .upstreams
        .values()
        .filter(|other| other.by.1 == run && other.to == upstream.to);
    let failed = others.filter(|other| showed(other)).any(|other| {
        other
            .ended
            .is_some_and(|(at, peer_first)| peer_first && at < upstream.bytes)
    });
    !met && !failed
}

/// Minimum time that data from an endpoint takes to a machine.
fn on_its_way(state: &State, from: SocketAddr, to: MachineId) -> Ms {
    let link = state
        .servers
        .get(&from)
        .map(|server| state.link(server.machine, to, Traffic::Api));
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "milliseconds"
    )]
    link.map_or(0, |link| {
        (f64::from(link.delay) * (1.0 - link.jitter)) as Ms
    })
}

/// When the server that is there at `at` replaced another one.
fn replaced_at(result: &RunResult, endpoint: SocketAddr, at: Ms) -> Option<Ms> {
    let now = result
        .history
        .at(at)
        .servers
        .get(&endpoint)
        .map(|server| server.incarnation);
    result.history.since(at, |state| {
        state
            .servers
            .get(&endpoint)
            .map(|server| server.incarnation)
            == now
    })
}
