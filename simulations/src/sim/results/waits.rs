//! How long the connections of several runs waited for their first byte. Connections without an answer count as the slowest, so
//! that fast failures do not improve a quantile.

use std::collections::BTreeMap;

use super::format::span;
use super::outcome::Outcome;
use crate::sim::model::state::Ms;

const NO_ANSWER: &str = "no answer";

#[derive(Clone, Debug, Default)]
pub(crate) struct Waits {
    /// Number of connections by time in ms.
    pub(crate) answered: BTreeMap<Ms, u64>,
    pub(crate) unanswered: u64,
}

impl Waits {
    pub(crate) fn of<'r>(runs: impl IntoIterator<Item = &'r Outcome>) -> Waits {
        let mut all = Waits::default();
        for outcome in runs {
            for (ms, count) in &outcome.waits {
                *all.answered.entry(*ms).or_default() += count;
            }
            let failed = outcome.figures.get("connections_failed").copied().unwrap_or(0.0);
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a count")]
            let failed = failed.max(0.0) as u64;
            all.unanswered += failed;
        }
        all
    }

    pub(crate) fn count(&self) -> u64 {
        self.answered.values().sum::<u64>() + self.unanswered
    }

    /// The longest wait of this share of all connections, formatted.
    pub(crate) fn quantile(&self, share: f64) -> String {
        let all = self.count();
        let mut below = 0;
        let found = self.answered.iter().find(|(_, count)| {
            below += **count;
            below as f64 >= share * all as f64
        });
        match found {
            Some((ms, _)) => span(*ms as f64),
            None if all > 0 => NO_ANSWER.to_owned(),
            None => "–".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unanswered_connection_waits_longest() {
        let mut outcome = Outcome::without_result("a-scenario", 1, Vec::new());
        outcome.waits = [(2, 6), (40, 3)].into();
        assert_eq!(Waits::of([&outcome]).quantile(1.0), "40 ms");
        outcome.figures.insert("connections_failed".to_owned(), 1.0);
        let waits = Waits::of([&outcome]);
        assert_eq!([0.5, 0.9, 0.99].map(|share| waits.quantile(share)), ["2 ms", "40 ms", "no answer"]);
        assert_eq!(Waits::default().quantile(0.5), "–");
    }
}
