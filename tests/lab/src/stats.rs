//! Summaries of measured values.

/// The nearest-rank quantile of sorted values: 0.5 gives the median, 1.0 the maximum. [`None`] if
/// there are no values.
pub fn quantile<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    #[expect(clippy::cast_possible_truncation, reason = "an index of a list")]
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted
        .get(rank.min(sorted.len()).saturating_sub(1))
        .copied()
}

/// The mean; 0 if there are no values.
pub fn mean(values: impl IntoIterator<Item = f64>) -> f64 {
    let (sum, count) = values
        .into_iter()
        .fold((0.0, 0.0), |(sum, count), value| (sum + value, count + 1.0));
    if count > 0.0 { sum / count } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_and_quantile_accept_empty_lists() {
        assert_eq!((mean([]), quantile::<u8>(&[], 0.5)), (0.0, None));
        assert_eq!(
            [0.0, 0.5, 1.0].map(|share| quantile(&[1, 2, 3], share)),
            [1, 2, 3].map(Some)
        );
    }
}
