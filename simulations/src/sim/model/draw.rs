//! Random numbers with names. Each name has a stream of its own, which depends only on the seed and
//! the name. So an additional draw does not change the others, and renaming a draw changes its
//! value for every seed.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sha2::{Digest, Sha256};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Draw {
    seed: u64,
}

impl Draw {
    pub(crate) fn of(seed: u64) -> Draw {
        Draw { seed }
    }

    /// Draws for one scenario. Without the name a seed would give all scenarios the same cluster,
    /// the same failing node and the same times.
    pub(crate) fn of_scenario(seed: u64, scenario: &str) -> Draw {
        Draw {
            seed: Draw::of(seed).stream(scenario).random(),
        }
    }

    pub(crate) fn stream(self, name: &str) -> StdRng {
        let mut hash = Sha256::new();
        hash.update(self.seed.to_be_bytes());
        hash.update(name.as_bytes());
        StdRng::from_seed(hash.finalize().into())
    }

    /// A number in `from..=to`.
    pub(crate) fn number(self, name: &str, from: u64, to: u64) -> u64 {
        self.stream(name).random_range(from..=to)
    }

    pub(crate) fn choose<T: Clone>(self, name: &str, from: &[T]) -> T {
        let place = self.stream(name).random_range(0..from.len());
        from[place].clone()
    }

    /// True with this probability.
    pub(crate) fn chance(self, name: &str, share: f64) -> bool {
        self.stream(name).random_bool(share)
    }

    /// `count` different numbers below `below` in random order, or all of them if there are fewer.
    pub(crate) fn sample(self, name: &str, count: usize, below: usize) -> Vec<usize> {
        let mut stream = self.stream(name);
        let mut left: Vec<usize> = (0..below).collect();
        (0..count.min(below))
            .map(|_| left.swap_remove(stream.random_range(0..left.len())))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_name_or_another_seed_gives_another_stream() {
        let draw = Draw::of(7);
        assert_ne!(
            draw.number("one", 0, u64::MAX),
            draw.number("two", 0, u64::MAX)
        );
        assert_ne!(
            draw.number("one", 0, u64::MAX),
            Draw::of(8).number("one", 0, u64::MAX)
        );
    }

    #[test]
    fn two_scenarios_with_one_seed_share_no_draw() {
        let when = |scenario| Draw::of_scenario(7, scenario).number("when", 0, u64::MAX);
        assert_ne!(when("no-faults"), when("busy"));
        assert_ne!(when("no-faults"), Draw::of(7).number("when", 0, u64::MAX));
    }

    #[test]
    fn a_sample_has_no_duplicates() {
        let mut drawn = Draw::of(1).sample("who", 9, 5);
        drawn.sort_unstable();
        assert_eq!(drawn, [0, 1, 2, 3, 4]);
    }
}
