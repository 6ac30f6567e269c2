//! Tests of the dials with which a client replaces a lost connection, and of the other traffic that
//! must not suffer from them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Behaviour::{Answers, AnswersAfter, DropsPackets, RoundRobin, Silent};
use super::handover::restart;
use super::*;
use crate::engine::event::{Eviction, ResetOrder, ResetReason};
use crate::protection::redirect::CLIENT_WAIT_TIMEOUT;
use crate::world::Stream as _;

/// How long a busy apiserver takes to answer a ClientHello.
const BUSY: Duration = Duration::from_millis(400);
const KUBELET: u64 = 1;
const SHELL: u64 = 2;

/// What a client sends in TLS 1.3. The upstream echoes it, which stands for the server's settings.
const FINISHED: [u8; 64] = [0; 64];
const ACKNOWLEDGEMENT: [u8; 31] = [0; 31];
const CLOSE_NOTIFY: [u8; 24] = [0; 24];

fn hello_of_curl() -> Vec<u8> {
    hello_ending_in(b"\0\x10\0\x05\0\x03\x02h2\0\x15\0\x01\0")
}

/// Completes a handshake, and uses the connection.
async fn use_connection(dial: &mut MemStream) -> io::Result<()> {
    dial.write_all(&FINISHED).await?;
    dial.read_exact(&mut { FINISHED }).await?;
    dial.write_all(&ACKNOWLEDGEMENT).await
}

/// A proxy with a busy apiserver, and the old connections of clients in these cgroups.
async fn with_old_connections(cgroups: &[u64]) -> (Arc<Fixture>, Vec<MemStream>) {
    let fixture = Fixture::with_limits(&[(1, Answers)], 10_000, 10_000);
    let mut connections = Vec::new();
    for cgroup in cgroups {
        let mut connection = fixture.dial_from(*cgroup, &hello_offering_http2()).await;
        read_answer(&mut connection).await.expect("an answer");
        connections.push(connection);
    }
    sleep(ms(6_000)).await;
    fixture.net.set_behaviour(1, AnswersAfter(BUSY));
    (Arc::new(fixture), connections)
}

async fn after_losses(cgroups: &[u64]) -> Arc<Fixture> {
    let (fixture, _) = with_old_connections(cgroups).await;
    sleep(ms(1)).await;
    fixture
}

/// One of client-go's transports, with this many requests that need a connection. Each dials, and dials
/// again a second after a reset. Returns the time until the first connection is ready, and that connection.
async fn transport(fixture: Arc<Fixture>, cgroup: u64, requests: usize) -> (Duration, MemStream) {
    slow_transport(fixture, cgroup, requests, Duration::ZERO).await
}

/// The same, but it takes `delay` to close an unused connection.
async fn slow_transport(
    fixture: Arc<Fixture>,
    cgroup: u64,
    requests: usize,
    delay: Duration,
) -> (Duration, MemStream) {
    let (begun, is_served) = (Instant::now(), watch::Sender::new(false));
    let (sender, mut ready) = tokio::sync::mpsc::channel(1);
    for _ in 0..requests {
        let (fixture, is_served, sender) = (fixture.clone(), is_served.clone(), sender.clone());
        tokio::spawn(async move {
            while !*is_served.borrow() {
                let mut dial = fixture.dial_from(cgroup, &hello_offering_http2()).await;
                if read_answer(&mut dial).await.is_err() {
                    sleep(ms(1_000)).await;
                } else if is_served.send_replace(true) {
                    dial.write_all(&FINISHED).await.expect("written");
                    if !delay.is_zero() {
                        sleep(delay).await;
                    }
                    dial.write_all(&CLOSE_NOTIFY).await.expect("written");
                } else {
                    use_connection(&mut dial).await.expect("it works");
                    sender.send((begun.elapsed(), dial)).await.expect("awaited");
                }
            }
        });
    }
    ready.recv().await.expect("a connection")
}

/// A program that needs its one connection, and does not try again. Returns the time until its handshake.
async fn single_request(
    fixture: Arc<Fixture>,
    cgroup: u64,
    hello: Vec<u8>,
) -> io::Result<Duration> {
    let (begun, mut dial) = (Instant::now(), fixture.dial_from(cgroup, &hello).await);
    read_answer(&mut dial).await?;
    let took = begun.elapsed();
    use_connection(&mut dial).await?;
    Ok(took)
}

/// Starts such programs with this gap, and returns the longest time. Panics if one fails.
async fn requests(
    fixture: &Arc<Fixture>,
    (cgroup, hello): (u64, Vec<u8>),
    count: usize,
    gap: Duration,
) -> Duration {
    let mut all = JoinSet::new();
    for _ in 0..count {
        all.spawn(single_request(fixture.clone(), cgroup, hello.clone()));
        if !gap.is_zero() {
            sleep(gap).await;
        }
    }
    let times = all.join_all().await.into_iter();
    let longest = times.map(|time| time.expect("no request fails")).max();
    longest.expect("a request")
}

/// The handshakes that reach the apiserver when a client with 90 watches dials.
async fn cost_of_a_flood(fixture: &Arc<Fixture>, cgroup: u64) -> usize {
    let before = fixture.net.dials().len();
    let (took, _connection) = transport(fixture.clone(), cgroup, 90).await;
    assert_eq!(took, BUSY);
    sleep(ms(20_000)).await;
    fixture.net.dials().len() - before
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_failover_costs_three_handshakes_however_the_connection_has_ended() {
    for end in ["evicted", "closed", "reset"] {
        let (fixture, mut old) = with_old_connections(&[KUBELET]).await;
        match end {
            "evicted" => {
                let eviction = Eviction {
                    reason: ResetReason::Dead,
                    quiet_time_of_http2: Duration::ZERO,
                    quiet_time_of_others: None,
                };
                fixture
                    .proxy
                    .reset(endpoint(1), ResetOrder::Evict(eviction));
                read_to_close(&mut old[0]).await;
            }
            "closed" => old[0].shutdown().await.expect("closed"),
            _ => old.remove(0).reset_on_drop(),
        }
        assert_eq!(cost_of_a_flood(&fixture, KUBELET).await, 3, "{end}");
        let stats = fixture.proxy.stats();
        assert_eq!((stats.handshake_waits, stats.handshakes_spared), (88, 87));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_loss_counts_as_soon_as_the_apiserver_closes() {
    let fixture = Fixture::with_limits(
        &[(1, Behaviour::AnswersAndClosesAfter(ms(6_000)))],
        999,
        999,
    );
    let mut old = fixture.dial_from(KUBELET, &hello_offering_http2()).await;
    read_to_close(&mut old).await;
    fixture.net.set_behaviour(1, AnswersAfter(BUSY));
    assert_eq!(cost_of_a_flood(&Arc::new(fixture), KUBELET).await, 3);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_is_slower_than_its_apiserver_is_spared_too() {
    let fixture = after_losses(&[KUBELET]).await;
    let _connection = slow_transport(fixture.clone(), KUBELET, 90, ms(200)).await;
    sleep(ms(20_000)).await;
    assert_eq!(fixture.proxy.stats().handshakes_spared, 87);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn only_the_client_with_a_recent_loss_of_an_old_connection_waits() {
    let fixture = after_losses(&[KUBELET]).await;
    assert_eq!(cost_of_a_flood(&fixture, SHELL).await, 90);
    assert_eq!(cost_of_a_flood(&fixture, KUBELET).await, 90, "too late");

    let young = transport(fixture.clone(), 3, 1).await;
    sleep(ms(4_000)).await;
    drop(young);
    assert_eq!(cost_of_a_flood(&fixture, 3).await, 90, "too young");
    assert_eq!(fixture.proxy.stats().handshake_waits, 0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_flood_delays_no_other_cgroup_no_other_program_and_no_session() {
    for other in [
        (SHELL, hello_offering_http2()),
        (KUBELET, hello_of_curl()),
        (
            KUBELET,
            hello_ending_in(&[0, 21, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        ),
    ] {
        for gap in [ms(0), ms(1), ms(20)] {
            let fixture = after_losses(&[KUBELET]).await;
            let flood = tokio::spawn(transport(fixture.clone(), KUBELET, 90));
            assert_eq!(requests(&fixture, other.clone(), 100, gap).await, BUSY);
            sleep(2 * BUSY).await;
            assert_eq!(fixture.proxy.stats().handshakes_spared, 87);
            drop(flood);
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn programs_that_need_each_dial_lose_none_although_their_shell_has_lost_a_watch() {
    for (count, gap) in [(3, 0), (5, 0), (500, 0), (500, 1), (200, 20), (30, 300)] {
        let fixture = after_losses(&[SHELL]).await;
        let longest = requests(&fixture, (SHELL, hello_offering_http2()), count, ms(gap)).await;
        assert!(longest <= 2 * BUSY, "{count}, {gap}: {longest:?}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn programs_that_dial_twice_cost_no_other_dial() {
    for programs in [1, 2, 12] {
        let fixture = after_losses(&[SHELL]).await;
        let mut twice = JoinSet::new();
        for _ in 0..programs {
            twice.spawn(transport(fixture.clone(), SHELL, 2));
        }
        sleep(ms(1)).await;
        requests(&fixture, (SHELL, hello_offering_http2()), 12, ms(0)).await;
        twice.join_all().await;
        assert_eq!(fixture.proxy.stats().handshakes_spared, 0);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn programs_that_give_up_or_refuse_the_certificate_cost_no_other_dial() {
    for alert in [&[][..], &CLOSE_NOTIFY, &FINISHED] {
        let fixture = after_losses(&[SHELL]).await;
        let hello = hello_offering_http2();
        let mut first = fixture.dial_from(SHELL, &hello).await;
        let refuses = async move {
            read_answer(&mut first).await.expect("an answer");
            first.write_all(alert).await.expect("written");
        };
        let (longest, ()) = tokio::join!(requests(&fixture, (SHELL, hello), 20, ms(0)), refuses);
        assert!(longest <= 3 * BUSY, "{longest:?}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn each_transport_of_one_cgroup_is_served_and_a_leader_among_them_at_once() {
    for transports in [2, 4] {
        let fixture = after_losses(&vec![KUBELET; transports + 1]).await;
        let mut floods = JoinSet::new();
        for _ in 0..transports {
            floods.spawn(transport(fixture.clone(), KUBELET, 90));
        }
        sleep(ms(10)).await;
        // After a failed write, client-go's leader election reads the lease without a pause.
        let begun = Instant::now();
        let renew = || single_request(fixture.clone(), KUBELET, hello_offering_http2());
        assert!(renew().await.is_ok() || renew().await.is_ok());
        assert!(begun.elapsed() <= 3 * BUSY, "{:?}", begun.elapsed());

        for (took, _) in floods.join_all().await {
            assert!(took <= ms(5_000), "{took:?}");
        }
        sleep(ms(20_000)).await;
        assert!(fixture.net.dials().len() <= 9 * transports);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn while_resets_are_held_back_dials_only_take_turns() {
    let fixture = after_losses(&[KUBELET, KUBELET]).await;
    (fixture.routing).send_modify(|routing| Arc::make_mut(routing).holds_resets = true);
    let flood = tokio::spawn(transport(fixture.clone(), KUBELET, 90));
    sleep(ms(10)).await;
    let leader = requests(&fixture, (KUBELET, hello_offering_http2()), 1, ms(0)).await;
    assert!(leader <= 2 * BUSY, "{leader:?}");
    assert!(fixture.net.dials().len() <= 10);
    sleep(ms(5_000)).await;
    assert_eq!(fixture.net.dials().len(), 2 + 90 + 1);
    assert_eq!(fixture.proxy.stats().handshakes_spared, 0);
    drop(flood);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn if_the_first_dials_get_no_answer_the_others_go_on_after_5_s() {
    let fixture = after_losses(&[KUBELET]).await;
    fixture
        .net
        .set_behaviour(1, RoundRobin(&[Answers, Silent, Silent]));
    let (took, _connection) = transport(fixture.clone(), KUBELET, 90).await;
    assert_eq!(took, ms(5_000));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_wait_for_a_turn_is_part_of_the_whole_wait() {
    let fixture = after_losses(&[KUBELET]).await;
    fixture.net.set_behaviour(1, DropsPackets);
    let (mut dials, begun) = (flood(&fixture).await, Instant::now());
    for dial in &mut dials {
        assert_eq!(read_to_close(dial).await, (vec![], StreamEnd::Reset));
    }
    assert_eq!(begun.elapsed(), CLIENT_WAIT_TIMEOUT);
}

async fn flood(fixture: &Fixture) -> Vec<MemStream> {
    let mut dials = Vec::new();
    for _ in 0..90 {
        dials.push(fixture.dial_from(KUBELET, &hello_offering_http2()).await);
    }
    dials
}

#[tokio::test(crate = "lab::virtual_time")]
async fn dials_that_close_while_they_wait_cost_no_handshake() {
    let fixture = after_losses(&[KUBELET]).await;
    let mut dials = flood(&fixture).await;
    sleep(ms(10)).await;
    dials.truncate(2);
    sleep(ms(10)).await;
    assert_eq!(fixture.proxy.stats().clients, 2);
    drop(dials);
    sleep(BUSY).await;
    assert_eq!(fixture.net.dials().len(), 1 + 2);
    assert_eq!(
        cost_of_a_flood(&fixture, KUBELET).await,
        3,
        "a turn is lost"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_handover_takes_the_waiting_dials_along() {
    let old = after_losses(&[KUBELET]).await;
    let mut dials = flood(&old).await;
    let _new = restart(&old).await;
    for dial in &mut dials {
        let answer = timeout(ms(50), read_answer(dial)).await;
        assert_eq!(answer.expect("no wait").ok(), Some(9));
    }
    assert_eq!(old.net.dials().len(), 1 + 2);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_loss_of_an_inherited_connection_counts_even_if_its_hello_is_unknown() {
    for knows_hello in [true, false] {
        let (old, connection) = with_old_connections(&[KUBELET]).await;
        let mut inherited = old.proxy.pause().await;
        let (_, route) = inherited[0].upstream.as_mut().expect("it is established");
        route.hello_bytes = route.hello_bytes.filter(|_| knows_hello);
        let new = Fixture::with_limits(&[(1, AnswersAfter(BUSY))], 999, 999);
        new.proxy.resume(inherited, 0);
        sleep(ms(10)).await;
        drop(connection);
        assert_eq!(cost_of_a_flood(&Arc::new(new), KUBELET).await, 3);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn steady_traffic_is_not_looked_up() {
    let (fixture, _kubelet) = with_old_connections(&[KUBELET]).await;
    requests(&fixture, (KUBELET, hello_offering_http2()), 1_000, ms(10)).await;
    sleep(ms(20_000)).await;
    assert_eq!(fixture.net.look_ups.load(Ordering::SeqCst), 1);
}
