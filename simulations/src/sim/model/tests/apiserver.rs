//! Behaviour of modelled apiservers in each mode, as a client sees it.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::support::{api, host, in_virtual_time, state, with_apiserver};
use crate::sim::model::programs::session::Session;
use crate::sim::model::state::{Mode, Phase, State};
use crate::sim::model::wire::{Sender, Verb};
use crate::sim::model::world::Sim;
use crate::sim::model::world::tcp::Owner;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn with_server() -> State {
    with_apiserver(state(2), 1)
}

fn set_mode(sim: &Sim, mode: Mode) {
    sim.change(|state| {
        state
            .servers
            .values_mut()
            .for_each(|server| server.mode = mode);
    });
}

async fn connected(sim: &Sim) -> Session {
    Session::open(&host(sim, 0), api(1), Owner::Task, Sender::Agent(0), true)
        .await
        .expect("connected")
}

async fn dialled(sim: &Sim) -> Result<(), io::ErrorKind> {
    let host = host(sim, 0);
    let dialling = timeout(ms(900), host.dial(api(1), Owner::Task));
    dialling
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?
        .map(drop)
        .map_err(|error| error.kind())
}

async fn takes(session: &mut Session, verb: Verb) -> Duration {
    let begun = Instant::now();
    session.ask(verb).await.expect("answered");
    begun.elapsed()
}

#[test]
fn without_etcd_only_pings_are_answered() {
    in_virtual_time(with_server(), async |sim| {
        let (mut one, mut watching) = (connected(&sim).await, connected(&sim).await);
        watching.watch(1).await.expect("sent");
        while watching.receive().await.expect("opened").verb != Verb::Watch {}
        set_mode(&sim, Mode::EtcdFrozen);
        assert_eq!(takes(&mut one, Verb::Ping).await, ms(3));
        timeout(ms(20_000), one.ask(Verb::Get))
            .await
            .expect_err("nothing comes");
        let event = watching.receive();
        timeout(ms(20_000), event)
            .await
            .map(drop)
            .expect_err("nothing happens");
        set_mode(&sim, Mode::Ready);
        one.ask(Verb::Get).await.expect("answered now");
    });
}

#[test]
fn without_etcd_only_the_request_that_starts_a_check_waits_for_it() {
    in_virtual_time(with_server(), async |sim| {
        let mut session = connected(&sim).await;
        assert_eq!(takes(&mut session, Verb::Readyz).await, ms(3));
        set_mode(&sim, Mode::EtcdFrozen);
        assert_eq!(takes(&mut session, Verb::Readyz).await, ms(3), "cached");
        sleep(ms(1_000)).await;
        assert_eq!(takes(&mut session, Verb::Readyz).await, ms(4_003));
    });
}

#[test]
fn a_closed_port_or_full_queue_leaves_open_connections_alone() {
    for (mode, phase, refused) in [
        (
            Mode::Ready,
            Phase::Draining,
            io::ErrorKind::ConnectionRefused,
        ),
        (Mode::QueueFull, Phase::Serving, io::ErrorKind::TimedOut),
    ] {
        in_virtual_time(with_server(), async |sim| {
            let mut session = connected(&sim).await;
            set_mode(&sim, mode);
            sim.change(|state| state.set_phase(1, phase));
            assert_eq!(dialled(&sim).await, Err(refused));
            assert_eq!(takes(&mut session, Verb::Get).await, ms(3));
        });
    }
}

#[test]
fn pings_do_not_keep_a_connection_open() {
    in_virtual_time(with_server(), async |sim| {
        let mut session = connected(&sim).await;
        sleep(ms(85_000)).await;
        session.ask(Verb::Ping).await.expect("still open");
        sleep(ms(10_000)).await;
        session.ask(Verb::Ping).await.expect_err("closed");
    });
}
