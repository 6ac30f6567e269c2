//! The load of an apiserver with a limited capacity, and the delay that follows from it.
//!
//! A connection with a watch is one unit of load, and so is each TLS handshake in the last second.
//! A real client dials once for each of its informers, so a new connection with a watch counts several
//! times at first.

use std::collections::VecDeque;

use crate::sim::model::state::Ms;

/// Additional time for an answer of an apiserver with twice the load that it can bear, in ms.
const MAX_OVERLOAD_DELAY: Ms = 10_000;
/// Time for which a handshake adds to the load, in ms.
const HANDSHAKE_TIME: Ms = 1_000;
/// Extra handshakes charged when a client reconnects, because a real client dials once per
/// informer.
pub(super) const INFORMER_HANDSHAKES: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Load {
    pub(super) watchers: usize,
    handshakes: VecDeque<Ms>,
    /// The baseline load, measured when the capacity limit began.
    usual: usize,
}

impl Load {
    pub(super) fn add_handshakes(&mut self, now: Ms, count: usize) {
        self.forget_handshakes(now);
        self.handshakes.extend(std::iter::repeat_n(now, count));
    }

    pub(super) fn take_as_usual(&mut self, now: Ms) {
        self.usual = self.current(now);
    }

    /// The additional time for an answer in ms, if the capacity is this percentage of the usual load.
    pub(super) fn delay(&mut self, now: Ms, percent: u32) -> Ms {
        let capacity = (self.usual as Ms * Ms::from(percent) / 100).max(1);
        let excess = (self.current(now) as Ms).saturating_sub(capacity);
        MAX_OVERLOAD_DELAY.min(MAX_OVERLOAD_DELAY * excess / capacity)
    }

    fn current(&mut self, now: Ms) -> usize {
        self.forget_handshakes(now);
        self.watchers + self.handshakes.len()
    }

    fn forget_handshakes(&mut self, now: Ms) {
        let old = self
            .handshakes
            .partition_point(|at| at + HANDSHAKE_TIME <= now);
        self.handshakes.drain(..old);
    }
}
