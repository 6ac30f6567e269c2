//! A group of nodes, in the JSON of the cluster view and of the events.

use serde::{Deserialize, Serialize};

/// The most names of a group that a summary has.
pub(crate) const MAX_NAMES: usize = 5;

/// The nodes to which something applies, such as a finding: their number, and their names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Nodes {
    pub count: usize,
    /// In alphabetical order. A finding has all names.
    pub names: Vec<String>,
    /// Whether the group includes a node based only on a worker's gossip, which is unsigned and
    /// could be forged.
    pub reported: bool,
}

impl Nodes {
    pub(crate) fn add(&mut self, name: &str, is_reported: bool) {
        self.count += 1;
        self.reported |= is_reported;
        self.names.push(name.to_owned());
    }

    /// Keeps only the first names.
    pub(crate) fn summarise(&mut self) {
        self.names.sort_unstable();
        self.names.truncate(MAX_NAMES);
    }
}
