//! The emulated network has the delays, losses and limits that a test sets, and no others.

use std::net::{SocketAddr, UdpSocket};

use lab::network::{Link, Network, TEST_HOST, host_ip};
use tokio::net::TcpStream;

use crate::support::*;

const FIRST: u8 = 11;
const SECOND: u8 = 12;
const ECHO_PORT: u16 = 7;
/// Bytes of the IPv4 and UDP headers.
const HEADER_BYTES: usize = 28;

/// A network whose hosts return each datagram.
fn start_echo_servers() -> Result<Network> {
    let network = Network::new(&[FIRST, SECOND])?;
    for number in [FIRST, SECOND] {
        let host = network.host(number)?;
        let socket = host.run(|| UdpSocket::bind(host.addr(ECHO_PORT)))??;
        std::thread::spawn(move || -> Result<()> {
            let mut buffer = [0; 2000];
            loop {
                let (length, from) = socket.recv_from(&mut buffer)?;
                socket.send_to(&buffer[..length], from)?;
            }
        });
    }
    Ok(network)
}

struct Pinger {
    socket: UdpSocket,
    to: SocketAddr,
}

impl Pinger {
    fn new(host: u8) -> Result<Pinger> {
        let socket = UdpSocket::bind((host_ip(TEST_HOST), 0))?;
        socket.set_read_timeout(Some(millis(1_000)))?;
        Ok(Pinger {
            socket,
            to: (host_ip(host), ECHO_PORT).into(),
        })
    }

    /// The round trip of one datagram; [`None`] if it does not return.
    fn ping(&self, bytes: usize) -> Option<Duration> {
        let begin = Instant::now();
        self.socket.send_to(&vec![1; bytes], self.to).ok()?;
        self.socket
            .recv_from(&mut [0; 2000])
            .ok()
            .map(|_| begin.elapsed())
    }

    /// Whether a datagram returns. Waits longer than [`Pinger::ping`], unless the run checks strict
    /// time bounds.
    fn returns(&self, bytes: usize) -> Result<bool> {
        self.socket.set_read_timeout(Some(allowed(secs(1))))?;
        let has_returned = self.ping(bytes).is_some();
        self.socket.set_read_timeout(Some(secs(1)))?;
        Ok(has_returned)
    }

    /// The shortest of nine round trips: a busy machine only adds to them.
    fn shortest(&self) -> Result<Duration> {
        let round_trips: Vec<Duration> = (0..9).filter_map(|_| self.ping(100)).collect();
        ensure!(
            round_trips.len() == 9,
            "{} of 9 datagrams returned",
            round_trips.len()
        );
        round_trips.into_iter().min().context("nine")
    }
}

/// Checks that a measured round trip is the expected one, or at most 2 ms longer.
fn check_round_trip(measured: Duration, expected: Duration) -> Result<()> {
    ensure!(
        measured >= expected && measured <= expected + millis(2),
        "{measured:.1?} instead of {expected:?}"
    );
    Ok(())
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn each_link_has_the_delay_and_jitter_that_was_set() -> Result<()> {
    in_namespace(async {
        let network = start_echo_servers()?;
        let (first, second) = (Pinger::new(FIRST)?, Pinger::new(SECOND)?);
        check_round_trip(first.shortest()?, millis(0))?;
        for round_trip in [1, 30, 200, 20].map(millis) {
            network.set_round_trip(SECOND, round_trip);
            check_round_trip(second.shortest()?, round_trip)?;
            check_round_trip(first.shortest()?, millis(0))?;
        }
        network.set_link(
            SECOND,
            TEST_HOST,
            Link {
                delay: millis(50),
                ..Link::default()
            },
        );
        check_round_trip(second.shortest()?, millis(60))?;
        network.set_links(
            SECOND,
            Link {
                delay: millis(50),
                jitter: 0.2,
                ..Link::default()
            },
        );
        let round_trips: Vec<Duration> = (0..20).filter_map(|_| second.ping(100)).collect();
        let min = round_trips.iter().min().copied().unwrap_or_default();
        let max = round_trips.iter().max().copied().unwrap_or_default();
        ensure!(
            min >= millis(80) && min < millis(98) && max - min >= millis(5),
            "{min:?} to {max:?}"
        );
        Ok(())
    })
}

#[test]
fn loss_mtu_and_outage_affect_only_their_link() -> Result<()> {
    if Need::Tun.is_missing() {
        return Ok(());
    }
    in_namespace(async {
        let network = start_echo_servers()?;
        let second = Pinger::new(SECOND)?;
        network.set_link(
            TEST_HOST,
            SECOND,
            Link {
                loss: 0.05,
                ..Link::default()
            },
        );
        second.socket.set_read_timeout(Some(millis(5)))?;
        for _ in 0..4_000 {
            second.ping(100);
        }
        let are_routed = async || {
            let counters = network.counters(TEST_HOST, SECOND);
            counters.lost + counters.delivered >= 4_000
        };
        wait_until("all are routed", TIMEOUT, are_routed).await?;
        let counters = network.counters(TEST_HOST, SECOND);
        ensure!(counters.lost + counters.delivered == 4_000, "{counters:?}");
        ensure!(
            (140..=260).contains(&counters.lost),
            "5% of 4,000 are 200: {counters:?}"
        );
        ensure!(
            network.counters(SECOND, TEST_HOST).lost == 0,
            "packets were lost on the way back"
        );

        network.set_link(
            TEST_HOST,
            SECOND,
            Link {
                mtu: Some(1_400),
                ..Link::default()
            },
        );
        // Late echoes may still wait in the first socket.
        let second = Pinger::new(SECOND)?;
        let fits = second.returns(1_400 - HEADER_BYTES)? && second.returns(100)?;
        ensure!(fits && second.ping(1_401 - HEADER_BYTES).is_none());
        wait_until("it is too large", TIMEOUT, async || {
            network.counters(TEST_HOST, SECOND).too_large == 1
        })
        .await?;
        network.set_link(TEST_HOST, SECOND, Link::default());
        ensure!(
            second.returns(1_401 - HEADER_BYTES)?,
            "the limit still applies"
        );

        network.set_link(
            SECOND,
            TEST_HOST,
            Link {
                down: true,
                ..Link::default()
            },
        );
        ensure!(second.ping(100).is_none());
        let dropped = |from, to| network.counters(from, to).dropped_while_down;
        wait_until("only the echo is dropped", TIMEOUT, async || {
            (dropped(TEST_HOST, SECOND), dropped(SECOND, TEST_HOST)) == (0, 1)
        })
        .await?;
        ensure!(
            Pinger::new(FIRST)?.returns(100)?,
            "the other host is affected"
        );
        Ok(())
    })
}

#[test]
fn connection_attempts_are_counted_without_retransmitted_syns() -> Result<()> {
    if Need::Tun.is_missing() {
        return Ok(());
    }
    in_namespace(async {
        let network = Network::new(&[SECOND])?;
        network.set_round_trip(SECOND, millis(20));
        let host = network.host(SECOND)?;
        let _listener = host.run(|| std::net::TcpListener::bind(host.addr(6443)))??;
        for _ in 0..3 {
            TcpStream::connect(host.addr(6443)).await?;
        }
        network.set_link(
            TEST_HOST,
            SECOND,
            Link {
                down: true,
                ..Link::default()
            },
        );
        let (connected, ()) = tokio::join!(TcpStream::connect(host.addr(6443)), async {
            lab::time::time_until(TIMEOUT, async || {
                network.counters(TEST_HOST, SECOND).connection_attempts >= 4
            })
            .await;
            network.set_link(TEST_HOST, SECOND, Link::default());
        });
        connected?;
        let counters = network.counters(TEST_HOST, SECOND);
        // Four connections and one retransmission make five SYNs. On a busy machine, the test may
        // restore the link so late that the kernel retransmits more often.
        let is_repeated = counters.syns == 5 || counters.syns > 5 && !is_strict();
        ensure!(
            counters.connection_attempts == 4 && is_repeated,
            "{counters:?}"
        );
        Ok(())
    })
}
