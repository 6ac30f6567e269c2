//! All states of the modelled world, by time. The checks of the promises (`sim::judge`) see a run
//! only through this history and the log.

use std::sync::Arc;

use super::state::{Ms, State};

#[derive(Clone, Debug, Default)]
pub(crate) struct History(Vec<(Ms, Arc<State>)>);

impl History {
    /// Adds the state that holds from `at` on. Of several states of one millisecond only the last
    /// is kept.
    pub(crate) fn push(&mut self, at: Ms, state: Arc<State>) {
        self.0.pop_if(|(last, _)| *last == at);
        self.0.push((at, state));
    }

    pub(crate) fn at(&self, at: Ms) -> &State {
        &self.0[self.index(at)].1
    }

    fn index(&self, at: Ms) -> usize {
        let after = self.0.partition_point(|(from, _)| *from <= at);
        after.saturating_sub(1)
    }

    /// The states in force in `from..=to`, each with its first and its last moment in that time.
    pub(crate) fn spans(&self, from: Ms, to: Ms) -> impl Iterator<Item = (Ms, Ms, &State)> {
        (self.index(from)..=self.index(to)).map(move |index| {
            let (begin, state) = &self.0[index];
            let end = self.0.get(index + 1).map_or(to, |(next, _)| *next);
            (from.max(*begin), to.min(end), &**state)
        })
    }

    pub(crate) fn throughout(&self, from: Ms, to: Ms, holds: impl Fn(&State) -> bool) -> bool {
        self.spans(from, to).all(|(.., state)| holds(state))
    }

    /// For how long in `from..=to` a condition was true.
    pub(crate) fn time_with(&self, from: Ms, to: Ms, holds: impl Fn(&State) -> bool) -> Ms {
        let spans = self.spans(from, to).filter(|(.., state)| holds(state));
        spans.map(|(begin, end, _)| end - begin).sum()
    }
}
