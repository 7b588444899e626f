//! Withholds a p95 of so few samples that it would be little more than their maximum.

use pomona_common::quantile::quantile;

const MIN_SAMPLES: usize = 40;

pub(super) fn p95(samples: &[f64]) -> Option<f64> {
    (samples.len() >= MIN_SAMPLES).then(|| quantile(samples, 0.95))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_p95_needs_forty_samples() {
        assert_eq!([p95(&[2.0; 39]), p95(&[2.0; 40])], [None, Some(2.0)]);
    }
}
