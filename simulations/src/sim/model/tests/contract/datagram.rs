//! Datagrams.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use prismesh::internal::world::{DatagramSocket, Received};
use tokio::time::{sleep, timeout};

use super::ground::{Fixture, Side};

/// Enough time for a datagram to arrive on any machine.
const SOON: Duration = Duration::from_millis(100);

async fn bound(side: &Side) -> (Box<dyn DatagramSocket>, SocketAddr) {
    let socket = side.datagram.bind(side.at(0)).await.expect("binds");
    let addr = socket.local_addr().expect("bound");
    (socket, addr)
}

async fn received(socket: &dyn DatagramSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = [0; 2048];
    let Received { length, from, .. } = socket.receive(&mut buffer).await.expect("received");
    (buffer[..length].to_vec(), from)
}

super::holds_everywhere! {
    port_0_takes_a_free_port_each_time
    a_port_is_in_use_until_its_socket_is_dropped
    datagrams_arrive_with_their_sender
    a_wildcard_socket_receives_on_all_addresses
    a_datagram_longer_than_the_buffer_is_truncated
    an_empty_datagram_arrives
    datagrams_of_many_senders_all_arrive
    a_datagram_without_a_receiver_has_no_effect
    a_new_socket_gets_no_old_datagrams
    a_datagram_that_is_too_long_is_rejected
    a_cancelled_receive_loses_no_datagram
    the_source_address_is_local
}

async fn port_0_takes_a_free_port_each_time(ground: Fixture) {
    let sockets = [
        bound(&ground.here).await,
        bound(&ground.here).await,
        bound(&ground.here).await,
    ];
    let ports: BTreeSet<u16> = sockets.iter().map(|(_, addr)| addr.port()).collect();
    assert_eq!(ports.len(), 3);
    assert!(!ports.contains(&0));
}

async fn a_port_is_in_use_until_its_socket_is_dropped(ground: Fixture) {
    let (socket, addr) = bound(&ground.here).await;
    let error = ground
        .here
        .datagram
        .bind(addr)
        .await
        .map(drop)
        .expect_err("it is taken");
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    drop(socket);
    ground
        .here
        .datagram
        .bind(addr)
        .await
        .expect("it is free again");
}

async fn datagrams_arrive_with_their_sender(ground: Fixture) {
    let ((here, at_here), (there, at_there)) =
        (bound(&ground.here).await, bound(&ground.there).await);
    here.send(at_there, b"there").await.expect("sent");
    assert_eq!(received(&*there).await, (b"there".to_vec(), at_here));
    there.send(at_here, b"and back").await.expect("sent");
    assert_eq!(received(&*here).await, (b"and back".to_vec(), at_there));
}

async fn a_wildcard_socket_receives_on_all_addresses(ground: Fixture) {
    let wild = ground
        .there
        .datagram
        .bind((Ipv4Addr::UNSPECIFIED, 0).into())
        .await
        .expect("binds");
    let port = wild.local_addr().expect("bound").port();
    let (here, at_here) = bound(&ground.here).await;
    here.send(ground.there.at(port), b"you")
        .await
        .expect("sent");
    assert_eq!(received(&*wild).await, (b"you".to_vec(), at_here));
    wild.send(at_here, b"me").await.expect("sent");
    assert_eq!(
        received(&*here).await,
        (b"me".to_vec(), ground.there.at(port))
    );
}

async fn a_datagram_longer_than_the_buffer_is_truncated(ground: Fixture) {
    let ((here, at_here), (there, at_there)) =
        (bound(&ground.here).await, bound(&ground.there).await);
    here.send(at_there, b"longer than that")
        .await
        .expect("sent");
    here.send(at_there, b"next").await.expect("sent");
    let mut buffer = [0; 6];
    let cut = there.receive(&mut buffer).await.expect("received");
    assert_eq!((cut.length, cut.from), (6, at_here));
    assert_eq!(&buffer, b"longer");
    assert_eq!(
        received(&*there).await.0,
        b"next",
        "what was cut off is gone"
    );
}

async fn an_empty_datagram_arrives(ground: Fixture) {
    let ((here, at_here), (there, at_there)) =
        (bound(&ground.here).await, bound(&ground.there).await);
    here.send(at_there, b"").await.expect("sent");
    assert_eq!(received(&*there).await, (Vec::new(), at_here));
}

async fn datagrams_of_many_senders_all_arrive(ground: Fixture) {
    let (there, at_there) = bound(&ground.there).await;
    let mut sent = BTreeSet::new();
    let mut senders = Vec::new();
    for number in 0..20_u8 {
        let (socket, addr) = bound(&ground.here).await;
        socket.send(at_there, &[number]).await.expect("sent");
        sent.insert((vec![number], addr));
        senders.push(socket);
    }
    let mut got = BTreeSet::new();
    while got.len() < sent.len() {
        got.insert(
            timeout(SOON, received(&*there))
                .await
                .expect("none is lost"),
        );
    }
    assert_eq!(got, sent);
}

async fn a_datagram_without_a_receiver_has_no_effect(ground: Fixture) {
    let ((here, at_here), (there, at_there)) =
        (bound(&ground.here).await, bound(&ground.there).await);
    let (gone, nowhere) = bound(&ground.there).await;
    drop(gone);
    for _ in 0..3 {
        here.send(nowhere, b"lost")
            .await
            .expect("there is no error");
        sleep(SOON).await;
        there.send(at_here, b"me").await.expect("sent");
        assert_eq!(received(&*here).await, (b"me".to_vec(), at_there));
    }
}

async fn a_new_socket_gets_no_old_datagrams(ground: Fixture) {
    let ((here, _), (there, at_there)) = (bound(&ground.here).await, bound(&ground.there).await);
    here.send(at_there, b"old").await.expect("sent");
    sleep(SOON).await;
    drop(there);
    let there = ground.there.datagram.bind(at_there).await.expect("binds");
    here.send(at_there, b"new").await.expect("sent");
    assert_eq!(received(&*there).await.0, b"new");
}

async fn a_datagram_that_is_too_long_is_rejected(ground: Fixture) {
    let ((here, _), (there, at_there)) = (bound(&ground.here).await, bound(&ground.there).await);
    here.send(at_there, &vec![0; 65_508])
        .await
        .expect_err("IPv4 and UDP have headers of 28 bytes");
    here.send(at_there, b"short").await.expect("sent");
    assert_eq!(received(&*there).await.0, b"short");
}

async fn a_cancelled_receive_loses_no_datagram(ground: Fixture) {
    let ((here, _), (there, at_there)) = (bound(&ground.here).await, bound(&ground.there).await);
    for number in 0..20_u8 {
        assert!(
            timeout(Duration::from_millis(1), received(&*there))
                .await
                .is_err(),
            "nothing was sent"
        );
        here.send(at_there, &[number]).await.expect("sent");
        // Cancelled before or after the datagram has arrived.
        let early = timeout(
            Duration::from_millis(u64::from(number % 3)),
            received(&*there),
        )
        .await;
        let got = match early {
            Ok(got) => got,
            Err(_) => received(&*there).await,
        };
        assert_eq!(got.0, [number]);
    }
}

async fn the_source_address_is_local(ground: Fixture) {
    let source = |to: IpAddr| {
        ground
            .here
            .datagram
            .source_address_for(SocketAddr::new(to, 7447))
    };
    assert_eq!(source(ground.there.ip).expect("a way"), ground.here.ip);
    assert_eq!(
        source(Ipv4Addr::LOCALHOST.into()).expect("a way"),
        IpAddr::from(Ipv4Addr::LOCALHOST)
    );
}
