//! The list of all nodes on a worker.

use std::collections::BTreeSet;

use super::super::{ListError, MemberStatus};
use super::*;
use crate::gossip::crypto::{DatagramCipher, DatagramKind};
use crate::gossip::stats::DropReason;
use crate::gossip::wire::{Report, Update};

type Listed = Result<Vec<MemberStatus>, ListError>;

/// The list that a worker gets within this time.
fn list(net: &mut Net, host: usize, within: Duration) -> Option<Listed> {
    let now = net.now;
    net.nodes.get_mut(&host).unwrap().exchange.list(now);
    let listed = |net: &Net| {
        let mut changes = net.nodes[&host].changes.iter().rev();
        changes.find_map(|change| if let Change::List(listed) = change { Some(listed.clone()) } else { None })
    };
    net.run_until(within, |net| listed(net).is_some())?;
    listed(net)
}

fn names(members: &[MemberStatus]) -> Vec<&str> {
    members.iter().map(|member| member.name.as_str()).collect()
}

#[test]
fn a_worker_lists_the_same_nodes_as_a_core_member() {
    let mut net = Net::cluster(3, 60);
    net.run(ms(1_000));
    net.nodes.get_mut(&20).unwrap().up = false;
    net.run(ms(60_000));
    let of_core = net.exchange(1).members(net.now);
    let members = list(&mut net, 4, ms(2_000)).unwrap().unwrap();
    let of_core: BTreeSet<&str> = names(&of_core).into_iter().filter(|name| *name != name_of_lister()).collect();
    let listed: BTreeSet<&str> = names(&members).into_iter().filter(|name| *name != "node-1").collect();
    assert_eq!(listed, of_core);
    assert_eq!(members.len(), 3 + 59, "each once");
    let gone: Vec<&str> = members.iter().filter(|member| !member.alive).map(|member| member.name.as_str()).collect();
    assert_eq!(gone, ["node-20"]);
    assert!(members.iter().all(|member| member.away_s.is_some() != member.alive));
    let keyless = members.iter().filter(|member| member.info.as_ref().is_none_or(|info| info.keys != net.full.key_ids()));
    assert_eq!(keyless.count(), 2, "the keys of the other core members come by chitchat, which does not run here");
}

fn name_of_lister() -> &'static str {
    "node-4"
}

#[test]
fn lost_pages_are_requested_again() {
    let mut net = Net::cluster(3, 60);
    net.loss = 0.3;
    let members = list(&mut net, 4, ms(20_000)).unwrap().unwrap();
    assert_eq!(members.len(), 3 + 59);
}

#[test]
fn without_a_core_member_the_list_is_an_error() {
    let mut net = Net::cluster(2, 2);
    for host in [1, 2] {
        net.nodes.get_mut(&host).unwrap().up = false;
    }
    assert_eq!(list(&mut net, 3, ms(15_000)), Some(Err(ListError::NoCoreMember)));
}

#[test]
fn a_list_arrives_whichever_core_member_has_just_died() {
    for dead in 1..=3 {
        let mut net = Net::cluster(3, 2);
        net.nodes.get_mut(&dead).unwrap().up = false;
        assert_eq!(list(&mut net, 4, ms(1_000)).unwrap().unwrap().len(), 3 + 1, "without node {dead}");
    }
}

#[test]
fn a_list_continues_with_another_core_member() {
    let mut net = Net::cluster(2, 60);
    let now = net.now;
    net.nodes.get_mut(&3).unwrap().exchange.list(now);
    net.run(2 * DELAY);
    net.nodes.get_mut(&1).unwrap().up = false;
    net.run(ms(10_000));
    let listed = net.nodes[&3].changes.iter().find_map(|change| match change {
        Change::List(listed) => Some(listed.as_ref().map(Vec::len)),
        _ => None,
    });
    assert_eq!(listed, Some(Ok(2 + 59)));
}

#[test]
fn an_address_gets_50_pages_a_second_and_none_without_a_cookie() {
    let mut net = Net::cluster(1, 30);
    let cipher = DatagramCipher::new(&net.reader, CLUSTER);
    let ask = |net: &mut Net, report: &Report| {
        net.captured = Some(Vec::new());
        net.inject(addr(66), addr(1), cipher.seal(DatagramKind::Report, &report.encode().unwrap()).unwrap());
        net.run(2 * DELAY);
        let captured = net.captured.take().unwrap();
        let answer = captured.iter().find(|sent| sent.to == addr(66))?;
        Update::decode(&cipher.open(&answer.bytes).unwrap().plaintext)
    };
    let report = |sequence, cookie| Report { list: Some(None), cookie, ..Report::new(node(66), 1, sequence) };
    let first = ask(&mut net, &report(1, [0; 8])).unwrap();
    assert_eq!(first.list, None);
    net.run(ms(1_000));
    let answered = (2..202).filter(|n| ask(&mut net, &report(*n, first.cookie)).is_some_and(|update| update.list.is_some()));
    assert_eq!(answered.count(), 50);
    assert_eq!(net.nodes[&1].stats.dropped(DropReason::Limited), 150);
}
