//! What happens to packets from one host to another.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::time::Duration;

use tokio::time::Instant;

/// A link with a rate limit drops a packet that would have to wait for longer than this.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);

/// Conditions in one direction between two hosts. The default delivers everything immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Link {
    pub delay: Duration,
    /// Each packet's delay differs from [`Link::delay`] by up to this share of it, in either
    /// direction.
    pub jitter: f64,
    /// Share of the packets that are lost, each independently.
    pub loss: f64,
    /// Maximum bytes a second.
    pub rate: Option<NonZeroU32>,
    /// IP packets of more bytes than this are dropped without an ICMP message.
    pub mtu: Option<usize>,
    /// Nothing is delivered.
    pub down: bool,
}

/// The packets of a link so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Delivered packets, and those on their way.
    pub delivered: u64,
    /// Packets lost because of [`Link::loss`] or [`Link::rate`].
    pub lost: u64,
    /// Packets larger than [`Link::mtu`].
    pub too_large: u64,
    /// Packets dropped because of [`Link::down`].
    pub dropped_while_down: u64,
    /// TCP connection attempts: SYNs without retransmissions.
    pub connection_attempts: u64,
    /// SYNs, retransmissions included.
    pub syns: u64,
}

#[derive(Debug, Default)]
pub(super) struct LinkState {
    pub(super) link: Link,
    counters: Counters,
    /// Both ports and the sequence number of each connection attempt.
    attempts: HashSet<[u8; 8]>,
    /// When the last packet has passed the rate limit.
    busy_until: Option<Instant>,
    /// When the last packet arrives.
    last_arrival: Option<Instant>,
}

impl LinkState {
    pub(super) fn counters(&self) -> Counters {
        self.counters
    }

    /// When a packet that is sent now arrives; [`None`] if it is dropped.
    pub(super) fn send(&mut self, packet: &[u8], now: Instant) -> Option<Instant> {
        if let Some(attempt) = syn(packet) {
            self.counters.syns += 1;
            self.counters.connection_attempts += u64::from(self.attempts.insert(attempt));
        }
        let Link {
            delay,
            jitter,
            loss,
            rate,
            mtu,
            down,
        } = self.link;
        let turn = self.busy_until.unwrap_or(now).max(now);
        let dropped = if down {
            Some(&mut self.counters.dropped_while_down)
        } else if mtu.is_some_and(|mtu| packet.len() > mtu) {
            Some(&mut self.counters.too_large)
        } else if rand::random::<f64>() < loss || turn > now + MAX_QUEUE_DELAY {
            Some(&mut self.counters.lost)
        } else {
            None
        };
        if let Some(counter) = dropped {
            *counter += 1;
            return None;
        }
        self.counters.delivered += 1;
        let factor = 1.0 + jitter * (2.0 * rand::random::<f64>() - 1.0);
        self.busy_until =
            rate.map(|rate| turn + Duration::from_secs(packet.len() as u64) / rate.get());
        let arrival = (self.busy_until.unwrap_or(now) + delay.mul_f64(factor.max(0.0)))
            .max(self.last_arrival.unwrap_or(now));
        self.last_arrival = Some(arrival);
        Some(arrival)
    }
}

/// The ports and the sequence number of an IPv4 packet that starts a TCP connection. A
/// retransmission has the same.
fn syn(packet: &[u8]) -> Option<[u8; 8]> {
    const TCP: u8 = 6;
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    let header = usize::from(packet.first()? & 0x0f) * 4;
    let segment = packet
        .get(header..)
        .filter(|_| packet[0] >> 4 == 4 && packet.get(9) == Some(&TCP))?;
    let flags = segment.get(13)? & (SYN | ACK);
    (flags == SYN).then(|| segment.first_chunk().copied())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_limit_spaces_packets_and_drops_those_beyond_its_queue() {
        let mut state = LinkState {
            link: Link {
                rate: NonZeroU32::new(25_000),
                ..Link::default()
            },
            ..LinkState::default()
        };
        let now = Instant::now();
        let arrivals = [(); 4].map(|()| {
            state
                .send(&[0; 1000], now)
                .map(|arrival| (arrival - now).as_millis())
        });
        assert_eq!(arrivals, [Some(40), Some(80), Some(120), None]);
    }
}
