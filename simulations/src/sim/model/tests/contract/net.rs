//! Contract tests for TCP: connecting, transferring data and closing.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::proxy::forward::{ConnectionStats, ForwardResult, forward};
use prismesh::internal::world::{Clock, Listener, RemoteEnd, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::ground::{Fixture, Side};

/// Enough time for anything under way to arrive.
const SOON: Duration = Duration::from_millis(100);
/// More than the buffers of any kernel take.
const MORE_THAN_FITS: usize = 24 << 20;

async fn listening(side: &Side) -> (Box<dyn Listener>, SocketAddr) {
    let listener = side.net.listen(side.at(0)).await.expect("listens");
    let addr = listener.local_addr().expect("bound");
    (listener, addr)
}

/// A connection: the end that dialled, and the end that accepted.
async fn connected(ground: &Fixture) -> (Box<dyn Stream>, Box<dyn Stream>) {
    let (listener, addr) = listening(&ground.there).await;
    let dialled = ground.here.net.connect(addr).await.expect("connects");
    let (accepted, _) = listener.accept().await.expect("accepts");
    (dialled, accepted)
}

async fn sends(stream: &mut Box<dyn Stream>, text: &str) {
    stream.write_all(text.as_bytes()).await.expect("written");
}

async fn receives(stream: &mut Box<dyn Stream>, text: &str) {
    let mut got = vec![0; text.len()];
    stream.read_exact(&mut got).await.expect("read");
    assert_eq!(String::from_utf8_lossy(&got), text);
}

async fn ended(stream: &mut Box<dyn Stream>) -> bool {
    stream.read(&mut [0; 16]).await.expect("an orderly end") == 0
}

async fn reset(stream: &mut Box<dyn Stream>) -> bool {
    let error = stream.read(&mut [0; 16]).await.expect_err("no orderly end");
    error.kind() == io::ErrorKind::ConnectionReset
}

/// A test pattern in which lost or duplicated bytes are detectable.
fn bytes(count: usize) -> Vec<u8> {
    (0..count)
        .map(|place| {
            u8::try_from((place ^ (place >> 8) ^ (place >> 16)) & 0xff).unwrap_or_default()
        })
        .collect()
}

super::holds_everywhere! {
    port_0_takes_a_free_port_each_time
    a_port_is_in_use_until_its_listener_is_dropped
    data_arrives_in_both_directions
    each_connection_has_its_own_source_address
    a_port_without_a_listener_refuses
    a_listener_accepts_only_at_its_address
    a_foreign_address_cannot_be_bound
    a_shutdown_leaves_the_other_direction_open
    the_accepting_end_may_shut_down_first
    dropping_an_end_closes_the_connection_in_order
    dropping_an_end_with_unread_data_resets
    reset_on_drop_resets
    data_before_a_reset_can_still_be_read
    an_end_is_known_before_the_data_is_read
    a_reset_is_reported_once
    writing_to_a_closed_peer_eventually_fails
    a_writer_waits_for_the_reader_and_no_data_is_lost
    a_cancelled_accept_loses_no_connection
    connections_are_accepted_in_order_with_their_data
    a_connection_reset_before_accept_is_still_accepted
    a_dropped_listener_resets_unaccepted_connections
    a_dropped_listener_leaves_accepted_connections_alone
    forwarding_passes_on_and_counts_data_and_shutdowns
    forwarding_passes_on_a_reset_of_the_upstream
    forwarding_passes_on_a_reset_of_the_client
    forwarding_ends_with_resets_on_request
    forwarding_loses_no_data_while_the_reader_pauses
}

async fn port_0_takes_a_free_port_each_time(ground: Fixture) {
    let listeners = [
        listening(&ground.here).await,
        listening(&ground.here).await,
        listening(&ground.here).await,
    ];
    let ports: BTreeSet<u16> = listeners.iter().map(|(_, addr)| addr.port()).collect();
    assert_eq!(ports.len(), 3);
    assert!(!ports.contains(&0));
}

async fn a_port_is_in_use_until_its_listener_is_dropped(ground: Fixture) {
    let (listener, addr) = listening(&ground.here).await;
    let error = ground
        .here
        .net
        .listen(addr)
        .await
        .map(drop)
        .expect_err("it is taken");
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    drop(listener);
    ground
        .here
        .net
        .listen(addr)
        .await
        .expect("it is free again");
}

async fn data_arrives_in_both_directions(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    sends(&mut dialled, "there").await;
    receives(&mut accepted, "there").await;
    sends(&mut accepted, "and back").await;
    receives(&mut dialled, "and back").await;
}

async fn each_connection_has_its_own_source_address(ground: Fixture) {
    let (listener, addr) = listening(&ground.there).await;
    let mut from = BTreeSet::new();
    let mut kept = Vec::new();
    for _ in 0..5 {
        let dialled = ground.here.net.connect(addr).await.expect("connects");
        let (accepted, source) = listener.accept().await.expect("accepts");
        assert_eq!(source.ip(), ground.here.ip);
        assert_ne!(source.port(), 0);
        from.insert(source);
        kept.push((dialled, accepted));
    }
    assert_eq!(from.len(), 5);
}

async fn a_port_without_a_listener_refuses(ground: Fixture) {
    let (listener, addr) = listening(&ground.there).await;
    drop(listener);
    let error = ground
        .here
        .net
        .connect(addr)
        .await
        .map(drop)
        .expect_err("no listener");
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
}

async fn a_listener_accepts_only_at_its_address(ground: Fixture) {
    let listener = ground
        .there
        .net
        .listen(SocketAddr::new(ground.there.other_ip, 0))
        .await
        .expect("listens");
    let port = listener.local_addr().expect("bound").port();
    let error = ground
        .here
        .net
        .connect(ground.there.at(port))
        .await
        .map(drop)
        .expect_err("no listener");
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
}

async fn a_foreign_address_cannot_be_bound(ground: Fixture) {
    let foreign = SocketAddr::from(([192, 0, 2, 1], 0));
    let error = ground
        .here
        .net
        .listen(foreign)
        .await
        .map(drop)
        .expect_err("not ours");
    assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
    let error = ground
        .here
        .datagram
        .bind(foreign)
        .await
        .map(drop)
        .expect_err("not ours");
    assert_eq!(error.kind(), io::ErrorKind::AddrNotAvailable);
}

async fn a_shutdown_leaves_the_other_direction_open(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    sends(&mut dialled, "last words").await;
    dialled.shutdown().await.expect("ended");
    receives(&mut accepted, "last words").await;
    assert!(ended(&mut accepted).await);
    assert!(ended(&mut accepted).await, "and it stays so");
    sends(&mut accepted, "answer").await;
    receives(&mut dialled, "answer").await;
    let error = dialled
        .write_all(b"more")
        .await
        .expect_err("it has shut down");
    assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    accepted.shutdown().await.expect("ended");
    assert!(ended(&mut dialled).await);
}

async fn the_accepting_end_may_shut_down_first(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    accepted.shutdown().await.expect("ended");
    assert!(ended(&mut dialled).await);
    sends(&mut dialled, "still here").await;
    receives(&mut accepted, "still here").await;
    drop(dialled);
    assert!(ended(&mut accepted).await);
}

async fn dropping_an_end_closes_the_connection_in_order(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    sends(&mut dialled, "bye").await;
    drop(dialled);
    receives(&mut accepted, "bye").await;
    assert!(ended(&mut accepted).await);
}

async fn dropping_an_end_with_unread_data_resets(ground: Fixture) {
    let (mut dialled, accepted) = connected(&ground).await;
    sends(&mut dialled, "unread").await;
    sleep(SOON).await;
    drop(accepted);
    assert!(reset(&mut dialled).await);
}

async fn reset_on_drop_resets(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    dialled.reset_on_drop();
    drop(dialled);
    assert!(reset(&mut accepted).await);
    let (dialled, mut accepted) = connected(&ground).await;
    accepted.reset_on_drop();
    drop(accepted);
    let mut dialled = dialled;
    assert!(reset(&mut dialled).await);
}

async fn data_before_a_reset_can_still_be_read(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    sends(&mut dialled, "first").await;
    sleep(SOON).await;
    dialled.reset_on_drop();
    drop(dialled);
    sleep(SOON).await;
    receives(&mut accepted, "first").await;
    assert!(reset(&mut accepted).await);
}

async fn a_reset_is_reported_once(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    dialled.reset_on_drop();
    drop(dialled);
    assert!(reset(&mut accepted).await);
    assert!(ended(&mut accepted).await);
    let error = accepted.write_all(b"unread").await.expect_err("it is over");
    assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
}

async fn writing_to_a_closed_peer_eventually_fails(ground: Fixture) {
    let (mut dialled, accepted) = connected(&ground).await;
    drop(accepted);
    sleep(SOON).await;
    sends(&mut dialled, "the peer is gone").await;
    sleep(SOON).await;
    let error = dialled
        .write_all(b"more")
        .await
        .expect_err("now it is known");
    assert!(
        matches!(
            error.kind(),
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
        ),
        "{error}"
    );
}

/// Writes more than the socket buffers hold, then ends the stream.
fn writes_all(mut stream: Box<dyn Stream>) -> JoinHandle<Box<dyn Stream>> {
    tokio::spawn(async move {
        stream
            .write_all(&bytes(MORE_THAN_FITS))
            .await
            .expect("written");
        stream.shutdown().await.expect("ended");
        stream
    })
}

async fn read_all(stream: &mut Box<dyn Stream>) {
    let mut got = Vec::new();
    stream.read_to_end(&mut got).await.expect("read");
    assert_eq!(got.len(), MORE_THAN_FITS);
    assert!(
        got == bytes(MORE_THAN_FITS),
        "every byte, once and in its place"
    );
}

async fn a_writer_waits_for_the_reader_and_no_data_is_lost(ground: Fixture) {
    let (dialled, mut accepted) = connected(&ground).await;
    let writing = writes_all(dialled);
    sleep(SOON * 3).await;
    assert!(!writing.is_finished(), "it waits");
    read_all(&mut accepted).await;
    writing.await.expect("it is done");
}

async fn a_cancelled_accept_loses_no_connection(ground: Fixture) {
    let (listener, addr) = listening(&ground.there).await;
    for number in 0..6_u64 {
        let _ = timeout(Duration::from_millis(1), listener.accept())
            .await
            .map(|_| panic!("no connection was dialled"));
        let (dialled, early) = tokio::join!(
            ground.here.net.connect(addr),
            timeout(Duration::from_millis(number % 3), listener.accept())
        );
        let mut accepted = match early {
            Ok(accepted) => accepted.expect("accepts").0,
            Err(_) => listener.accept().await.expect("accepts").0,
        };
        let text = number.to_string();
        sends(&mut dialled.expect("connects"), &text).await;
        receives(&mut accepted, &text).await;
    }
}

async fn an_end_is_known_before_the_data_is_read(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    let next_after = async |stream: &dyn Stream, known| loop {
        let remote_end = stream.ack_state().expect("a kernel").remote_end;
        if remote_end != known {
            return remote_end;
        }
        sleep(SOON).await;
    };
    sends(&mut accepted, "last words").await;
    accepted.shutdown().await.expect("ended");
    assert_eq!(
        next_after(&*dialled, RemoteEnd::Open).await,
        RemoteEnd::Closed
    );
    accepted.reset_on_drop();
    drop(accepted);
    assert_eq!(
        next_after(&*dialled, RemoteEnd::Closed).await,
        RemoteEnd::Gone
    );
    receives(&mut dialled, "last words").await;
    assert!(ended(&mut dialled).await);
}

async fn connections_are_accepted_in_order_with_their_data(ground: Fixture) {
    let (listener, addr) = listening(&ground.there).await;
    let mut dialled = Vec::new();
    for number in 0..5 {
        let mut stream = ground
            .here
            .net
            .connect(addr)
            .await
            .expect("the kernel accepts");
        sends(&mut stream, &format!("number {number}")).await;
        dialled.push(stream);
    }
    sleep(SOON).await;
    for number in 0..5 {
        let (mut accepted, _) = listener.accept().await.expect("accepts");
        receives(&mut accepted, &format!("number {number}")).await;
    }
}

async fn a_connection_reset_before_accept_is_still_accepted(ground: Fixture) {
    let (listener, addr) = listening(&ground.there).await;
    let mut hasty = ground
        .here
        .net
        .connect(addr)
        .await
        .expect("the kernel accepts");
    hasty.reset_on_drop();
    drop(hasty);
    sleep(SOON).await;
    let (mut accepted, _) = listener.accept().await.expect("accepts");
    assert!(reset(&mut accepted).await);
}

async fn a_dropped_listener_resets_unaccepted_connections(ground: Fixture) {
    let (listener, addr) = listening(&ground.there).await;
    let mut waiting = ground
        .here
        .net
        .connect(addr)
        .await
        .expect("the kernel accepts");
    sends(&mut waiting, "unread").await;
    sleep(SOON).await;
    drop(listener);
    assert!(reset(&mut waiting).await);
}

async fn a_dropped_listener_leaves_accepted_connections_alone(ground: Fixture) {
    let (mut dialled, mut accepted) = connected(&ground).await;
    sends(&mut dialled, "still").await;
    receives(&mut accepted, "still").await;
}

/// A client and an upstream, and a connection forwarded between them.
struct Line {
    client: Box<dyn Stream>,
    upstream: Box<dyn Stream>,
    meter: Arc<ConnectionStats>,
    forwarded: JoinHandle<ForwardResult>,
}

async fn line(ground: &Fixture) -> Line {
    let (client, front) = connected(ground).await;
    let (back, upstream) = connected(ground).await;
    let meter = Arc::new(ConnectionStats::new(Clock::start()));
    let forwarded = tokio::spawn(forward(front, back, meter.clone()));
    Line {
        client,
        upstream,
        meter,
        forwarded,
    }
}

async fn forwarding_passes_on_and_counts_data_and_shutdowns(ground: Fixture) {
    let mut line = line(&ground).await;
    sends(&mut line.client, "question").await;
    line.client.shutdown().await.expect("ended");
    receives(&mut line.upstream, "question").await;
    assert!(ended(&mut line.upstream).await);
    sleep(SOON).await;
    let before = line.meter.last_from_upstream();
    sends(&mut line.upstream, "a longer answer").await;
    receives(&mut line.client, "a longer answer").await;
    assert!(line.meter.last_from_upstream() > before);
    drop(line.upstream);
    assert!(ended(&mut line.client).await);
    assert_eq!(
        line.forwarded.await.expect("proxied"),
        ForwardResult::Closed
    );
    assert_eq!((line.meter.to_upstream(), line.meter.to_client()), (8, 15));
}

async fn forwarding_passes_on_a_reset_of_the_upstream(ground: Fixture) {
    let mut line = line(&ground).await;
    line.upstream.reset_on_drop();
    drop(line.upstream);
    assert!(reset(&mut line.client).await);
    assert_eq!(
        line.forwarded.await.expect("proxied"),
        ForwardResult::UpstreamFailed
    );
}

async fn forwarding_passes_on_a_reset_of_the_client(ground: Fixture) {
    let mut line = line(&ground).await;
    line.client.reset_on_drop();
    drop(line.client);
    assert!(reset(&mut line.upstream).await);
    assert_eq!(
        line.forwarded.await.expect("proxied"),
        ForwardResult::ClientFailed
    );
}

async fn forwarding_ends_with_resets_on_request(ground: Fixture) {
    let mut line = line(&ground).await;
    sends(&mut line.client, "x").await;
    receives(&mut line.upstream, "x").await;
    line.meter.request_reset(None);
    assert!(reset(&mut line.client).await);
    assert!(reset(&mut line.upstream).await);
    assert_eq!(line.forwarded.await.expect("proxied"), ForwardResult::Reset);
}

async fn forwarding_loses_no_data_while_the_reader_pauses(ground: Fixture) {
    let mut line = line(&ground).await;
    let writing = writes_all(line.client);
    sleep(SOON * 3).await;
    assert!(!writing.is_finished(), "it waits");
    read_all(&mut line.upstream).await;
    drop(line.upstream);
    drop(writing.await.expect("it is done"));
    assert_eq!(
        line.forwarded.await.expect("proxied"),
        ForwardResult::Closed
    );
    assert_eq!(line.meter.to_upstream(), MORE_THAN_FITS as u64);
}
