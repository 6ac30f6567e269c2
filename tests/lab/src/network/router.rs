//! The thread that moves packets between the devices of the hosts.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::Instant;
use tun_rs::SyncDevice;

use super::link::LinkState;

/// How often an idle router checks whether it should stop.
const MAX_WAIT: Duration = Duration::from_millis(50);
/// Packets read from one device before the others have their turn.
const BATCH: usize = 64;

/// The state that the router shares with [`super::Network`].
#[derive(Default)]
pub(super) struct LinkTable {
    links: Mutex<HashMap<(u8, u8), LinkState>>,
    stopped: AtomicBool,
}

impl LinkTable {
    pub(super) fn with<T>(&self, from: u8, to: u8, access: impl FnOnce(&mut LinkState) -> T) -> T {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        access(links.entry((from, to)).or_default())
    }

    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }
}

/// A packet on its way: arrival time, sequence number, index of the destination's device, bytes.
type InFlight = Reverse<(Instant, u64, usize, Box<[u8]>)>;

pub(super) struct Router {
    devices: Vec<(u8, SyncDevice)>,
    table: Arc<LinkTable>,
    in_flight: BinaryHeap<InFlight>,
    packets: u64,
}

impl Router {
    pub(super) fn new(devices: Vec<(u8, SyncDevice)>, table: Arc<LinkTable>) -> Router {
        Router {
            devices,
            table,
            in_flight: BinaryHeap::new(),
            packets: 0,
        }
    }

    pub(super) fn run(mut self) {
        while !self.table.stopped.load(Ordering::Relaxed) {
            for device in self.wait() {
                self.read(device);
            }
            self.deliver();
        }
    }

    /// Waits until a packet arrives or can be read, and returns the indices of the readable
    /// devices.
    fn wait(&self) -> Vec<usize> {
        let now = Instant::now();
        let next = self
            .in_flight
            .peek()
            .map_or(MAX_WAIT, |Reverse((arrival, ..))| {
                arrival.saturating_duration_since(now)
            });
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: next.min(MAX_WAIT).subsec_nanos().into(),
        };
        let mut polled: Vec<PollFd<'_>> = self
            .devices
            .iter()
            .map(|(_, device)| PollFd::from_borrowed_fd(device.as_fd(), PollFlags::IN))
            .collect();
        if poll(&mut polled, Some(&timeout)).is_err() {
            return Vec::new();
        }
        let readable = polled
            .iter()
            .enumerate()
            .filter(|(_, polled)| polled.revents().contains(PollFlags::IN));
        readable.map(|(index, _)| index).collect()
    }

    fn read(&mut self, index: usize) {
        let mut buffer = [0; 65_536];
        for _ in 0..BATCH {
            let Some((_, device)) = self.devices.get(index) else {
                return;
            };
            let Ok(length) = device.recv(&mut buffer) else {
                return;
            };
            self.route(&buffer[..length]);
        }
    }

    /// Puts a packet on its link. Packets to unknown addresses are dropped.
    fn route(&mut self, packet: &[u8]) {
        let Some((from, to)) = hosts(packet) else {
            return;
        };
        let Some(index) = self.devices.iter().position(|(host, _)| *host == to) else {
            return;
        };
        let now = Instant::now();
        if let Some(arrival) = self.table.with(from, to, |state| state.send(packet, now)) {
            self.packets += 1;
            self.in_flight
                .push(Reverse((arrival, self.packets, index, packet.into())));
        }
    }

    fn deliver(&mut self) {
        let now = Instant::now();
        while self
            .in_flight
            .peek()
            .is_some_and(|Reverse((arrival, ..))| *arrival <= now)
        {
            let Some(Reverse((_, _, index, packet))) = self.in_flight.pop() else {
                return;
            };
            if let Some((_, device)) = self.devices.get(index) {
                // A device whose queue is full drops the packet.
                let _ = device.send(&packet);
            }
        }
    }
}

/// The host numbers of a packet's source and destination: the last bytes of addresses in
/// 10.88.0.0/16 or fd99::/16.
fn hosts(packet: &[u8]) -> Option<(u8, u8)> {
    let (addresses, network) = match packet.first()? >> 4 {
        4 => (packet.get(12..20)?, [10, 88]),
        6 => (packet.get(8..40)?, [0xfd, 0x99]),
        _ => return None,
    };
    let (from, to) = addresses.split_at(addresses.len() / 2);
    to.starts_with(&network)
        .then_some((*from.last()?, *to.last()?))
}
