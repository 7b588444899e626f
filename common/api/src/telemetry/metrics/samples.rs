//! Collects samples by family, for the library's text encoder.

use std::collections::BTreeMap;

use pomona_common::Histogram;
use prometheus::TextEncoder;
use prometheus::proto::{self, Bucket, Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

use super::families::Family;

#[derive(Default)]
pub(super) struct Samples(BTreeMap<&'static str, MetricFamily>);

impl Samples {
    /// Adds a sample of a counter or gauge. `labels` are the values of the family's labels, in their order.
    pub(super) fn value(&mut self, family: &Family, labels: &[String], value: f64) {
        let mut metric = Metric::default();
        if family.kind == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
        }
        self.push(family, labels, metric);
    }

    /// Adds a histogram of milliseconds, in seconds.
    pub(super) fn latencies(&mut self, family: &Family, labels: &[String], millis: &Histogram) {
        self.histogram(family, labels, millis, 1e-3);
    }

    /// Adds a histogram, with its unit multiplied by `scale`.
    pub(super) fn histogram(
        &mut self,
        family: &Family,
        labels: &[String],
        histogram: &Histogram,
        scale: f64,
    ) {
        let (mut buckets, mut seen) = (Vec::new(), 0);
        for (bound, count) in histogram.buckets() {
            seen += count;
            // The encoder adds the bucket `+Inf`.
            if bound.is_finite() {
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(bound * scale);
                bucket.set_cumulative_count(seen);
                buckets.push(bucket);
            }
        }
        let mut sample = proto::Histogram::default();
        sample.set_bucket(buckets);
        sample.set_sample_count(seen);
        sample.set_sample_sum(histogram.sum() * scale);
        let mut metric = Metric::default();
        metric.set_histogram(sample);
        self.push(family, labels, metric);
    }

    fn push(&mut self, family: &Family, labels: &[String], mut metric: Metric) {
        debug_assert_eq!(family.labels.len(), labels.len(), "{}", family.name);
        let pairs = family.labels.iter().zip(labels).map(|(name, value)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value(value.clone());
            pair
        });
        metric.set_label(pairs.collect());
        let samples = self.0.entry(family.name).or_insert_with(|| {
            let mut samples = MetricFamily::default();
            samples.set_name(family.name.to_owned());
            samples.set_help(family.help.to_owned());
            samples.set_field_type(family.kind);
            samples
        });
        samples.mut_metric().push(metric);
    }

    pub(super) fn finish(self) -> String {
        let families: Vec<MetricFamily> = self.0.into_values().collect();
        // It fails only for a family without a name or without samples.
        TextEncoder::new().encode_to_string(&families).unwrap_or_default()
    }
}
