//! Collects the values of one request, and passes them to `prometheus-client`.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// Metrics by name.
#[derive(Debug, Default)]
pub(super) struct Families(BTreeMap<String, Family>);

/// The values of one metric, by their labels. Prometheus would refuse equal labels twice.
#[derive(Debug)]
pub(super) struct Family {
    help: &'static str,
    kind: MetricType,
    values: BTreeMap<Vec<(&'static str, String)>, Sample>,
}

#[derive(Debug)]
enum Sample {
    Number(f64),
    /// The sum, and the upper bound and the count of each bucket.
    Buckets(f64, Vec<(f64, u64)>),
}

impl Families {
    pub(super) fn gauge(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.family(name, help, MetricType::Gauge)
    }

    /// The library appends `_total` to the name.
    pub(super) fn counter(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.family(name, help, MetricType::Counter)
    }

    pub(super) fn histogram(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.family(name, help, MetricType::Histogram)
    }

    fn family(&mut self, name: &str, help: &'static str, kind: MetricType) -> &mut Family {
        self.0.entry(name.to_owned()).or_insert_with(|| Family { help, kind, values: BTreeMap::new() })
    }

    pub(super) fn text(self) -> Result<String, fmt::Error> {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

impl Family {
    /// Adds to the value with these labels.
    pub(super) fn add(&mut self, labels: &[(&'static str, &str)], number: f64) {
        if let Sample::Number(sum) = self.values.entry(owned(labels)).or_insert(Sample::Number(0.0)) {
            *sum += number;
        }
    }

    /// Replaces the value with these labels.
    pub(super) fn set(&mut self, labels: &[(&'static str, &str)], number: f64) {
        self.values.insert(owned(labels), Sample::Number(number));
    }

    /// `buckets`: each upper bound with the number of values since the previous one.
    pub(super) fn set_buckets(&mut self, labels: &[(&'static str, &str)], sum: f64, buckets: Vec<(f64, u64)>) {
        self.values.insert(owned(labels), Sample::Buckets(sum, buckets));
    }
}

fn owned(labels: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
    labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, Family { help, kind, values }) in self.0.iter().filter(|(_, family)| !family.values.is_empty()) {
            let mut family = encoder.encode_descriptor(name, help, None, *kind)?;
            for (labels, value) in values {
                let mut metric = family.encode_family(labels)?;
                match (value, kind) {
                    (Sample::Number(n), MetricType::Counter) => metric.encode_counter::<NoLabelSet, _, f64>(n, None)?,
                    (Sample::Number(n), _) => metric.encode_gauge(n)?,
                    (Sample::Buckets(sum, buckets), _) => {
                        let count = buckets.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
                        metric.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}
