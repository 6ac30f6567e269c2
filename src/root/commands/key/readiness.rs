//! Finds the nodes that have not yet applied a key rotation step, from the key IDs that they
//! gossip.

use crate::admin::{PeerStatus, Status};
use crate::report::output::print_error;
use crate::report::table::first_names;

pub(super) fn warn_of_absent_nodes(status: &Status, keys: &[String]) {
    let away = status
        .peers
        .iter()
        .filter(|peer| !peer.alive && peer.keys != keys);
    let away: Vec<String> = away.map(|peer| peer.name.clone()).collect();
    if !away.is_empty() {
        print_error(&format!(
            "warning: {} nodes that are away have not followed, and may return isolated; enabled nodes then fetch the keyring by themselves: {}",
            away.len(),
            first_names(&away)
        ));
    }
}

/// Says why a key rotation must wait: which live nodes do not yet have exactly `keys`, in this
/// order, or why this node cannot tell. [`None`] if the rotation may continue.
pub(super) fn not_ready(status: &Status, keys: &[String]) -> Option<String> {
    if status.isolated {
        return Some(
            "this node is isolated, so it does not know the keys of other nodes".to_owned(),
        );
    }
    // Wait until this agent knows all nodes. Just after a start, it knows fewer peers than the
    // cluster size that the other control-plane nodes report.
    let (known, size) = (1 + status.peers.len(), status.cluster_size);
    if known < size as usize {
        return Some(format!("this node has heard only {known} of {size} nodes"));
    }
    let own = (!status.keys.is_empty() && status.keys != keys).then_some(status.node.as_str());
    // Also wait for a peer that is silent in gossip while its apiserver still answers. That peer
    // may have missed a rotation step, and now use a key that this node does not have.
    let is_behind = |peer: &&PeerStatus| {
        (peer.alive || status.answering_endpoint(peer).is_some()) && peer.keys != keys
    };
    // Show the address too, because an attacker with a stolen key can use a real node's name.
    let behind: Vec<String> = status
        .peers
        .iter()
        .filter(is_behind)
        .map(|peer| format!("{} at {}", peer.name, peer.address))
        .chain(own.map(str::to_owned))
        .collect();
    let named = first_names(&behind);
    let (count, all) = (behind.len(), 1 + status.peers.len());
    (count > 0).then(|| {
        format!(
            "{count} of {all} nodes have not followed, or have not reported their keys: {named}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::event::Role;
    use crate::report::admin::testing;

    fn status(peers: &[(&str, bool, &[&str])]) -> Status {
        let peer = |(name, alive, keys): &(&str, bool, &[&str])| PeerStatus {
            alive: *alive,
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
            ..testing::peer(name, Role::Worker)
        };
        testing::status(peers.iter().map(peer).collect())
    }

    #[test]
    fn nodes_with_other_keys_are_named() {
        let has = &["new".to_owned()];
        let all = [
            ("a", true, &["new"][..]),
            ("b", true, &["new"]),
            ("c", false, &["old"]),
        ];
        assert_eq!(
            not_ready(&status(&all), has),
            None,
            "a node that is away is not asked"
        );
        let some = [
            ("a", true, &["old"][..]),
            ("b", true, &["new"]),
            ("c", true, &[]),
        ];
        let reason = not_ready(&status(&some), has).unwrap();
        assert_eq!(
            reason,
            "2 of 4 nodes have not followed, or have not reported their keys: a at 10.0.0.1:7447, c at 10.0.0.1:7447"
        );
        let own = Status {
            keys: vec!["old".to_owned()],
            ..status(&all)
        };
        assert!(not_ready(&own, has).unwrap().ends_with(": me"));
        assert!(
            not_ready(
                &Status {
                    isolated: true,
                    ..status(&[])
                },
                has
            )
            .unwrap()
            .contains("isolated")
        );
        let many: Vec<(String, bool)> = (0..9).map(|n| (format!("n{n}"), true)).collect();
        let many: Vec<(&str, bool, &[&str])> = many
            .iter()
            .map(|(name, alive)| (name.as_str(), *alive, &[][..]))
            .collect();
        assert!(
            not_ready(&status(&many), has)
                .unwrap()
                .ends_with("n4 at 10.0.0.1:7447 and 4 more")
        );
    }
}
