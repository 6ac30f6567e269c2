//! Tests how the figures of the apiservers' CPU travel, and what they cost.

use super::*;
use crate::engine::event::Cpu;

fn cpu(serial: u8) -> Cpu {
    let load = 1_000 + 37 * u32::from(serial);
    Cpu {
        used: load,
        load,
        spare: 16_000 - load,
        limit: 16_000,
        serial,
    }
}

fn known_serials(node: &Node) -> Vec<u8> {
    let records = &node.news.borrow().records;
    let figures = records.iter().filter_map(|record| record.cpu);
    figures.map(|cpu| cpu.serial).collect()
}

#[tokio::test(crate = "lab::virtual_time")]
async fn wandering_figures_add_less_than_a_tenth_to_the_traffic() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    let bytes = |packets: Vec<Packet>| -> usize {
        let sizes = packets.iter().map(|packet| packet.bytes.len());
        sizes.sum()
    };
    let without = bytes(lan.record(sleep(secs(240))).await);
    let wander = async {
        for second in 0..240 {
            for node in &control_plane {
                node.gossip.set_cpu(Some(cpu(second)));
            }
            sleep(secs(1)).await;
        }
    };
    let with = bytes(lan.record(wander).await);
    assert_eq!(known_serials(&worker).len(), 3);
    assert!(10 * with <= 11 * without, "{with} against {without}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_push_brings_the_figures_at_once() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    for serial in 0..20 {
        control_plane[0].gossip.set_cpu(Some(cpu(serial)));
        control_plane[0].gossip.push();
        let has_arrived = || known_serials(&worker) == [serial];
        within(Duration::from_millis(300), has_arrived).await;
        sleep(secs(2)).await;
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_node_that_pushes_faster_than_it_answers_stays_live() {
    let lan = Lan::new();
    let (control_plane, worker) = lan.cluster().await;
    lan.wires.lock().delay = Duration::from_millis(1_200);
    for serial in 0..60 {
        control_plane[0].gossip.set_cpu(Some(cpu(serial)));
        control_plane[0].gossip.push();
        sleep(secs(2)).await;
        assert_eq!(known_serials(&worker), [serial]);
    }
}
