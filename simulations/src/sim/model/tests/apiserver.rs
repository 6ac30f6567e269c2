//! Behaviour of modelled apiservers in each mode, as a client sees it.

use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use super::support::{api, host, in_virtual_time, state, with_apiserver};
use crate::sim::model::log::ClientKind;
use crate::sim::model::programs::client::{self, Session};
use crate::sim::model::programs::next_record;
use crate::sim::model::state::{Mode, State};
use crate::sim::model::wire::{Frame, Verb};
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
    client::open(&host(sim, 0), api(1), ClientKind::Exchange)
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
    session.ask(verb, 1).await.expect("answered");
    begun.elapsed()
}

#[test]
fn only_readyz_is_late_and_each_time_differently() {
    in_virtual_time(with_server(), async |sim| {
        set_mode(&sim, Mode::LateReadyz(300, 4_000));
        let mut session = connected(&sim).await;
        let mut seen = Vec::new();
        for _ in 0..50 {
            seen.push(takes(&mut session, Verb::Readyz).await);
            assert_eq!(takes(&mut session, Verb::Get).await, ms(3));
        }
        seen.sort_unstable();
        assert!(seen[0] >= ms(300) && seen[49] <= ms(4_010), "{seen:?}");
        assert!(seen[0] < ms(1_000) && seen[49] > ms(3_000), "{seen:?}");
    });
}

#[test]
fn without_etcd_only_pings_are_answered() {
    in_virtual_time(with_server(), async |sim| {
        let (mut one, mut watching) = (connected(&sim).await, connected(&sim).await);
        watching.ask(Verb::Watch, 1).await.expect("opened");
        set_mode(&sim, Mode::EtcdFrozen);
        assert_eq!(takes(&mut one, Verb::Ping).await, ms(3));
        timeout(ms(20_000), one.ask(Verb::Get, 2))
            .await
            .expect_err("nothing comes");
        let event = next_record(&mut watching.stream, &mut watching.read);
        timeout(ms(20_000), event)
            .await
            .map(drop)
            .expect_err("nothing happens");
        set_mode(&sim, Mode::Ready);
        one.ask(Verb::Get, 2).await.expect("answered now");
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
    for (mode, refused) in [
        (Mode::Closed, io::ErrorKind::ConnectionRefused),
        (Mode::QueueFull, io::ErrorKind::TimedOut),
    ] {
        in_virtual_time(with_server(), async |sim| {
            let mut session = connected(&sim).await;
            set_mode(&sim, mode);
            assert_eq!(dialled(&sim).await, Err(refused));
            assert_eq!(takes(&mut session, Verb::Get).await, ms(3));
            set_mode(&sim, Mode::Ready);
            assert_eq!(dialled(&sim).await, Ok(()));
        });
    }
}

#[test]
fn without_descriptors_only_open_connections_are_served() {
    in_virtual_time(with_server(), async |sim| {
        let mut session = connected(&sim).await;
        set_mode(&sim, Mode::NoDescriptors);
        assert_eq!(dialled(&sim).await, Ok(()));
        assert_eq!(takes(&mut session, Verb::Get).await, ms(3));
        let mut newcomer = std::pin::pin!(connected(&sim));
        timeout(ms(5_000), &mut newcomer)
            .await
            .map(drop)
            .expect_err("no answer");
        set_mode(&sim, Mode::Ready);
        newcomer.await;
    });
}

#[test]
fn a_server_that_does_not_read_closes_the_window() {
    in_virtual_time(with_server(), async |sim| {
        let mut session = connected(&sim).await;
        session
            .stream
            .write_all(&Frame::ask(Verb::Part, 1).encode())
            .await
            .expect("read");
        sleep(ms(10)).await;
        set_mode(&sim, Mode::NotReading);
        let mut other = connected(&sim).await;
        assert_eq!(
            takes(&mut other, Verb::Get).await,
            ms(3),
            "connections without an upload are served"
        );
        let part = Frame::ask(Verb::Part, 1).encode_with(60_000);
        let upload = async {
            for _ in 0..10 {
                session.stream.write_all(&part).await?;
            }
            session.ask(Verb::Get, 1).await
        };
        let mut upload = std::pin::pin!(upload);
        timeout(ms(20_000), &mut upload)
            .await
            .expect_err("there is no room");
        set_mode(&sim, Mode::Ready);
        upload.await.expect("all of it arrived");
    });
}
