//! Real sockets and files, where a test needs something that not every machine has.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use lab::netns;
use prismesh::internal::world::real::{Files, RealDatagram, RealListener};
use prismesh::internal::world::{Datagram as _, Listener as _, Received, Store as _};

use crate::support::*;

const LOCAL: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

#[tokio::test]
async fn a_wildcard_socket_is_dual_stack_and_reports_no_mapped_address() {
    if Need::Ipv6.is_missing() {
        return;
    }
    let dual = RealDatagram
        .bind((Ipv6Addr::UNSPECIFIED, 0).into())
        .await
        .expect("binds");
    let other = RealDatagram.bind(LOCAL.into()).await.expect("binds");
    let port = dual.local_addr().expect("bound").port();
    let mut buffer = [0; 16];
    other
        .send((Ipv4Addr::LOCALHOST, port).into(), b"there")
        .await
        .expect("sent");
    let Received { length, from, .. } = dual.receive(&mut buffer).await.expect("received");
    assert_eq!(
        (&buffer[..length], from),
        (&b"there"[..], other.local_addr().expect("bound"))
    );
    dual.send(from, b"back").await.expect("sent");
    let Received { length, from, .. } = other.receive(&mut buffer).await.expect("received");
    assert_eq!(
        (&buffer[..length], from),
        (&b"back"[..], (Ipv4Addr::LOCALHOST, port).into())
    );
}

#[tokio::test]
async fn an_answer_is_sent_from_the_address_that_was_asked() {
    if Need::Ipv6.is_missing() {
        return;
    }
    let asker = RealDatagram.bind(LOCAL.into()).await.expect("binds");
    for any in [
        IpAddr::from(Ipv4Addr::UNSPECIFIED),
        Ipv6Addr::UNSPECIFIED.into(),
    ] {
        let asked = RealDatagram.bind((any, 0).into()).await.expect("binds");
        let vip = SocketAddr::from(([127, 0, 0, 9], asked.local_addr().expect("bound").port()));
        let mut buffer = [0; 16];
        asker.send(vip, b"question").await.expect("sent");
        let Received { from, at, .. } = asked.receive(&mut buffer).await.expect("received");
        assert_eq!(at, Some(vip.ip()));
        asked
            .send_from(vip.ip(), from, b"answer")
            .await
            .expect("sent");
        assert_eq!(
            asker.receive(&mut buffer).await.expect("received").from,
            vip
        );
        // An address that the machine does not have.
        asked
            .send_from(IpAddr::from([192, 0, 2, 1]), from, b"answer")
            .await
            .expect("sent from another one");
        assert_eq!(
            asker.receive(&mut buffer).await.expect("received").length,
            6
        );
    }
}

#[tokio::test]
async fn both_families_can_listen_at_the_same_port() {
    if Need::Ipv6.is_missing() {
        return;
    }
    // Let the kernel choose the port for IPv4. Other tests use many IPv4 ports, so a port that is
    // free for IPv6 might be taken for IPv4.
    let v4 = RealListener::bind((Ipv4Addr::UNSPECIFIED, 0).into()).expect("binds");
    let port = v4.local_addr().expect("bound").port();
    RealListener::bind((Ipv6Addr::UNSPECIFIED, port).into()).expect("the other family is free");
}

#[test]
fn with_a_full_disk_the_old_content_remains() -> Result<()> {
    in_namespace(async {
        netns::run("mount -t tmpfs -o size=64k none /mnt")?;
        let path = Path::new("/mnt/file");
        Files.write(path, b"old").await?;
        assert_eq!(
            Files
                .write(path, &[0; 100_000])
                .await
                .map_err(|error| error.kind()),
            Err(ErrorKind::StorageFull)
        );
        assert_eq!(Files.read(path, 3).await?, b"old");
        assert_eq!(
            std::fs::read_dir("/mnt")?.count(),
            1,
            "a temporary file is left"
        );
        Ok(())
    })
}
