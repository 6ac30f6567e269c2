//! Makes a loopback address distant.
//!
//! A route leads the packets for the address into a TUN device, and a thread writes them back after
//! the delay. A TCP relay would not do: its kernel completes handshakes at once, and agents measure
//! those.

use std::net::IpAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;
use tun_rs::DeviceBuilder;

use crate::netns::{self, run};

const DEVICE: &str = "delay0";

/// Adds `delay` to each round trip to this IPv4 address, until the process ends. Works for one
/// address in a namespace.
pub fn delay_packets_to(addr: IpAddr, delay: Duration) -> Result<()> {
    ensure!(netns::is_inside(), "a delay needs a namespace");
    let device = DeviceBuilder::new()
        .name(DEVICE)
        .build_sync()
        .context("cannot create a TUN device")?;
    // By default, the kernel takes packets with local or loopback addresses only from loopback.
    for (setting, value) in [
        (format!("{DEVICE}/route_localnet"), "1"),
        (format!("{DEVICE}/accept_local"), "1"),
        (format!("{DEVICE}/rp_filter"), "0"),
        ("all/rp_filter".to_owned(), "0"),
    ] {
        std::fs::write(format!("/proc/sys/net/ipv4/conf/{setting}"), value)?;
    }
    run(&format!("ip link set {DEVICE} up"))?;
    run(&format!(
        "ip route add {addr} dev {DEVICE} src 127.0.0.1 table 100"
    ))?;
    // The table of local addresses has priority 0, so it has to move behind the new rule.
    run("ip rule add priority 2 lookup local")?;
    run("ip rule delete priority 0")?;
    run("ip rule add priority 1 iif lo lookup 100")?;

    let reader = Arc::new(device);
    let writer = Arc::clone(&reader);
    let (queue, queued) = mpsc::sync_channel::<(Instant, Vec<u8>)>(4096);
    std::thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok(length) = reader.recv(&mut buffer) {
            // A full queue drops the packet, as in a router.
            let _ = queue.try_send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    });
    std::thread::spawn(move || {
        for (due, packet) in queued {
            std::thread::sleep(due - Instant::now());
            let _ = writer.send(&packet);
        }
    });
    Ok(())
}
