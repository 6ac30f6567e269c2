//! Behaviour of the modelled network, to the millisecond.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::world::{Datagram, Stream as _};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::support::{agent, host, in_virtual_time, ip, state};
use crate::sim::model::state::{Impairment, MachineId, Rule};
use crate::sim::model::world::Sim;
use crate::sim::model::world::host::{Host, SimListener, SimStream};
use crate::sim::model::world::tcp::Owner;

const HERE: MachineId = 0;
const THERE: MachineId = 1;
const PORT: u16 = 9_000;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn at(port: u16) -> SocketAddr {
    SocketAddr::new(ip(THERE), port)
}

fn impair(sim: &Sim, from: MachineId, to: MachineId, what: Impairment) {
    let rule = Rule {
        id: 1,
        from: Arc::new([from].into()),
        to: Arc::new([to].into()),
        class: None,
        what,
    };
    sim.change(|state| state.rules.push(rule));
}

fn heal(sim: &Sim) {
    sim.change(|state| state.rules.clear());
}

async fn heal_after(sim: Sim, after: u64) {
    sleep(ms(after)).await;
    heal(&sim);
}

fn listening(sim: &Sim) -> SimListener {
    host(sim, THERE).bind_listener(at(PORT)).expect("free")
}

/// A connection dialled by `owner`, and its other end.
async fn connected(dialler: &Host, owner: Owner, listener: &SimListener) -> (SimStream, SimStream) {
    let (dialled, accepted) = tokio::join!(dialler.dial(at(PORT), owner), listener.next());
    (dialled.expect("connected"), accepted.expect("accepted").0)
}

async fn how_long<T>(what: impl Future<Output = T>) -> (T, Duration) {
    let begun = Instant::now();
    (what.await, begun.elapsed())
}

#[test]
fn a_dial_takes_a_round_trip() {
    in_virtual_time(state(2), async |sim| {
        let _listener = listening(&sim);
        let (dialled, took) = how_long(host(&sim, HERE).dial(at(PORT), Owner::Task)).await;
        dialled.expect("connected");
        assert_eq!(took, ms(2));
    });
}

#[test]
fn a_lost_syn_is_sent_again_after_1_3_and_7_seconds() {
    for (healed, connected) in [
        (500, 1_002),
        (1_500, 3_002),
        (3_500, 7_002),
        (7_500, 15_002),
    ] {
        in_virtual_time(state(2), async |sim| {
            let _listener = listening(&sim);
            impair(&sim, HERE, THERE, Impairment::Block);
            tokio::spawn(heal_after(sim.clone(), healed));
            let (dialled, took) = how_long(host(&sim, HERE).dial(at(PORT), Owner::Task)).await;
            dialled.expect("connected");
            assert_eq!(took, ms(connected), "healed after {healed} ms");
        });
    }
}

#[test]
fn lost_data_is_sent_again_with_exponential_backoff() {
    // Data is sent 0, 200, 600, 1,400 and 3,000 ms after it was written.
    for (healed, arrived) in [(100, 201), (300, 601), (700, 1_401), (1_500, 3_001)] {
        in_virtual_time(state(2), async |sim| {
            let (mut one, mut other) =
                connected(&host(&sim, HERE), Owner::Task, &listening(&sim)).await;
            impair(&sim, HERE, THERE, Impairment::Block);
            tokio::spawn(heal_after(sim.clone(), healed));
            one.write_all(b"first").await.expect("taken");
            one.write_all(b", second").await.expect("taken");
            let mut got = [0; 13];
            let (read, took) = how_long(other.read_exact(&mut got)).await;
            read.expect("read");
            assert_eq!(
                (&got[..], took),
                (&b"first, second"[..], ms(arrived)),
                "healed after {healed} ms"
            );
        });
    }
}

#[test]
fn unacknowledged_data_is_visible() {
    in_virtual_time(state(2), async |sim| {
        let (own, run) = agent(&sim, HERE);
        let (mut one, _other) = connected(&own, Owner::Agent(run), &listening(&sim)).await;
        impair(&sim, HERE, THERE, Impairment::Block);
        one.write_all(b"request").await.expect("taken");
        sleep(ms(5_000)).await;
        let state = one.ack_state().expect("a kernel");
        assert!(state.has_unacknowledged && state.retransmissions > 0);
    });
}

#[test]
fn a_process_that_dies_resets_its_connections_and_refuses_new_ones() {
    in_virtual_time(state(2), async |sim| {
        let (own, run) = agent(&sim, THERE);
        let listener = own.bind_listener(at(PORT)).expect("free");
        let (mut one, _other) = connected(&host(&sim, HERE), Owner::Task, &listener).await;
        sim.core().end_run(run);
        sim.wake_pump();
        let (read, took) = how_long(one.read(&mut [0; 8])).await;
        assert_eq!(
            (read.expect_err("reset").kind(), took),
            (io::ErrorKind::ConnectionReset, ms(1))
        );
        let (dialled, took) = how_long(host(&sim, HERE).dial(at(PORT), Owner::Task)).await;
        assert_eq!(
            (dialled.map(drop).expect_err("refused").kind(), took),
            (io::ErrorKind::ConnectionRefused, ms(2))
        );
    });
}

#[test]
fn a_machine_without_power_is_silent() {
    in_virtual_time(state(2), async |sim| {
        let listener = listening(&sim);
        let (mut one, _other) = connected(&host(&sim, HERE), Owner::Task, &listener).await;
        sim.change(|state| state.machines[THERE].up = false);
        one.write_all(b"request").await.expect("taken");
        timeout(ms(60_000), one.read(&mut [0; 8]))
            .await
            .expect_err("nothing comes");
        timeout(ms(20_000), host(&sim, HERE).dial(at(PORT), Owner::Task))
            .await
            .map(drop)
            .expect_err("no answer");
    });
}

#[test]
fn a_partition_can_affect_one_direction_only() {
    in_virtual_time(state(2), async |sim| {
        let (mut one, mut other) =
            connected(&host(&sim, HERE), Owner::Task, &listening(&sim)).await;
        impair(&sim, HERE, THERE, Impairment::Block);
        other.write_all(b"this arrives").await.expect("taken");
        let (read, took) = how_long(one.read(&mut [0; 64])).await;
        assert_eq!((read.expect("read"), took), (12, ms(1)));
        one.write_all(b"this does not").await.expect("taken");
        timeout(ms(10_000), other.read(&mut [0; 64]))
            .await
            .expect_err("nothing comes");
    });
}

/// Sends 1,000 datagrams: how many arrive, and the longest delay.
async fn a_thousand(sim: &Sim) -> (usize, Duration) {
    let (there, _) = agent(sim, THERE);
    let (here, _) = agent(sim, HERE);
    let to = at(PORT);
    let receiver = Datagram::bind(&there, to).await.expect("free");
    let sender = Datagram::bind(&here, SocketAddr::new(ip(HERE), PORT))
        .await
        .expect("free");
    let (mut got, mut slowest) = (0, Duration::ZERO);
    let mut buffer = vec![0; 4_096];
    for _ in 0..1_000 {
        let begun = Instant::now();
        sender.send(to, &[7; 100]).await.expect("sent");
        while timeout(ms(50), receiver.receive(&mut buffer)).await.is_ok() {
            got += 1;
            slowest = slowest.max(begun.elapsed());
        }
    }
    (got, slowest)
}

#[test]
fn datagrams_are_impaired_at_the_configured_rate() {
    let of = |what: Impairment| {
        let mut found = (0, Duration::ZERO);
        in_virtual_time(state(2), async |sim| {
            impair(&sim, HERE, THERE, what);
            found = a_thousand(&sim).await;
        });
        found
    };
    assert_eq!(of(Impairment::Loss(0.0)), (1_000, ms(1)));
    assert!((640..760).contains(&of(Impairment::Loss(0.3)).0));
    assert_eq!(of(Impairment::Delay(9)), (1_000, ms(10)));
}

#[test]
fn a_stalled_agent_neither_sends_nor_receives() {
    in_virtual_time(state(2), async |sim| {
        let (own, _) = agent(&sim, HERE);
        let _listener = listening(&sim);
        sim.change(|state| {
            state.machines[HERE].agent = crate::sim::model::state::ProcessState::Stalled;
        });
        let dialling =
            tokio::spawn(async move { how_long(own.dial(at(PORT), Owner::Task)).await.1 });
        sleep(ms(10_000)).await;
        assert!(!dialling.is_finished());
        sim.change(|state| {
            state.machines[HERE].agent = crate::sim::model::state::ProcessState::Running;
        });
        sim.wake_pump();
        assert_eq!(dialling.await.expect("no panic"), ms(10_002));
    });
}
