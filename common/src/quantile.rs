//! Quantiles of samples.

/// Returns the nearest-rank percentile (1 to 100), which is always one of the samples. Reorders them.
pub fn nearest_rank(samples: &mut [f64], percent: usize) -> Option<f64> {
    let rank = (samples.len() * percent.min(100)).div_ceil(100).checked_sub(1)?;
    Some(*samples.select_nth_unstable_by(rank, f64::total_cmp).1)
}

/// Returns the quantile `q` (0 to 1), interpolated linearly between the nearest samples; NaN if there are none.
pub fn quantile(samples: &[f64], q: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = sorted.len().saturating_sub(1) as f64 * q;
    match (sorted.get(rank.floor() as usize), sorted.get(rank.ceil() as usize)) {
        // Interpolating an infinite sample with itself would give NaN.
        (Some(low), Some(high)) if low == high => *low,
        (Some(low), Some(high)) => low + (high - low) * rank.fract(),
        _ => f64::NAN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_rank_rounds_the_rank_up() {
        let mut samples = [12.0, 1.0, 9.0, 2.0];
        assert_eq!(nearest_rank(&mut samples, 50), Some(2.0));
        assert_eq!(nearest_rank(&mut samples, 51), Some(9.0));
        assert_eq!(nearest_rank(&mut samples, 100), Some(12.0));
        assert_eq!(nearest_rank(&mut [], 50), None);
    }

    #[test]
    fn median_of_an_even_count_lies_between_the_middle_samples() {
        assert_eq!(quantile(&[12.0, 1.0, 9.0, 2.0], 0.5), 5.5);
        assert_eq!(quantile(&[3.0, 1.0, 2.0], 0.5), 2.0);
        assert_eq!(quantile(&[3.0, 1.0, 2.0], 0.0), 1.0);
        assert_eq!(quantile(&[3.0, f64::INFINITY, 2.0], 1.0), f64::INFINITY);
        assert!(quantile(&[], 0.5).is_nan());
    }
}
