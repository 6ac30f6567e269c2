//! A short run measures all figures, and an idle worker sends no more than its goal allows.

use std::collections::BTreeMap;

use lab::needs::Need;
use serde_json::Value;

use crate::support::{read, simulate, simulate_in};

/// All figures but the two that need light workers.
const FIGURES: usize = 21;
const CORE_MEMBERS: f64 = 3.0;
/// How long idle agents are measured: longer than the longest interval between two Reports.
const SECONDS: f64 = 5.0;
/// What a worker may send, in bytes per second.
const WORKER_GOAL: f64 = 140.0;
/// Mean and minimum interval between two Reports of a worker to a core member, in seconds.
const REPORT_INTERVAL: f64 = 4.0;
const MIN_REPORT_INTERVAL: f64 = 3.2;

#[test]
fn all_figures_are_measured_and_an_idle_worker_meets_its_goal() -> anyhow::Result<()> {
    if Need::Namespaces.is_missing() {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let text = simulate_in(&dir, "gossip --nodes 5 --settle 4s --for 5s --json out", 0);
    let result: Value = serde_json::from_str(&read(&dir, "out"))?;
    let rows = result["figures"].as_array().expect("figures");
    let measured: BTreeMap<&str, f64> = rows
        .iter()
        .filter_map(|row| Some((row["figure"].as_str()?, row["prismesh"].as_f64()?)))
        .collect();
    assert!(
        measured.len() == FIGURES && !measured.keys().any(|figure| figure.starts_with("restart")),
        "{text}"
    );
    for row in rows.iter().filter(|row| row["figure"] == "worker_sent") {
        assert_eq!(
            (row["goal"].as_f64(), row["unit"].as_str()),
            (Some(WORKER_GOAL), Some("B/s")),
            "{row}"
        );
    }

    // In 5 s a core member may receive one Report more than on average. Therefore the size of a
    // packet is checked against the goal, and the number of packets against the minimum interval.
    // The counters are read one after another at both ends.
    let (size, packets) = (measured["worker_packet_size"], measured["worker_packets"]);
    // On a busy machine probes are late, so the workers have changes to report and are not idle.
    assert!(packets > 0.0, "{text}");
    if !lab::time::is_strict() {
        return Ok(());
    }
    assert!(
        size * CORE_MEMBERS / REPORT_INTERVAL <= WORKER_GOAL,
        "a packet of an idle worker has {size} bytes: {text}"
    );
    let max_packets = CORE_MEMBERS * (1.0 / MIN_REPORT_INTERVAL + 1.0 / SECONDS);
    assert!(
        packets <= max_packets,
        "an idle worker sends {packets} packets per second: {text}"
    );
    Ok(())
}

#[test]
fn impossible_measurements_are_rejected_with_the_reason() {
    for (args, code, reason) in [
        ("--nodes 3 --core 3", 1, "there is no worker"),
        ("--nodes 5 --for 2h", 1, "idle agents are measured for"),
        ("--nodes 250 --core 3", 2, "250 is not in"),
    ] {
        let text = simulate(&format!("gossip {args}"), code);
        assert!(text.contains(reason), "{args:?}: {text}");
    }
}
