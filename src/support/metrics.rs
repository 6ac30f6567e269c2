//! The metrics of one scrape, which `prometheus-client` encodes as OpenMetrics.
//!
//! Callers spell out each metric's full name, so that searching the source for a name finds where
//! the metric is produced.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, text};
pub(crate) use prometheus_client::metrics::MetricType as Kind;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

pub(crate) const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Declares an enum of a metric label's values. `ALL` lists the variants, so that every series can
/// be exported even while it is zero.
macro_rules! label_values {
    ($(#[$doc:meta])* $visibility:vis enum $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $label:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        $visibility enum $name {
            $($(#[$variant_doc])* $variant,)+
        }

        impl $name {
            $visibility const ALL: [$name; [$($label),+].len()] = [$($name::$variant),+];

            $visibility fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $label,)+
                }
            }
        }
    };
}
pub(crate) use label_values;

/// The metrics of one scrape, in the order in which they were added.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Metrics {
    /// One family for each metric name.
    pub families: Vec<Family>,
}

/// All series of one metric.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Family {
    /// The full name. The name of a counter ends with `_total`.
    pub name: &'static str,
    /// A counter or a gauge.
    pub kind: Kind,
    /// The metric's meaning, in one line.
    pub help: &'static str,
    /// The names of the labels that each series has.
    pub labels: Vec<&'static str>,
    /// For each series: its label values, in the order of `labels`, and its value.
    pub series: Vec<(Vec<String>, Value)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Value {
    Integer(u64),
    Float(f64),
}

impl From<f64> for Value {
    fn from(number: f64) -> Value {
        Value::Float(number)
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Value {
        Value::Integer(number)
    }
}

impl From<bool> for Value {
    fn from(condition: bool) -> Value {
        Value::Integer(condition.into())
    }
}

impl Metrics {
    /// Adds a gauge without labels.
    pub(crate) fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Into<Value>,
    ) {
        self.add(Kind::Gauge, name, help, [], [([], value)]);
    }

    /// Adds a counter without labels.
    pub(crate) fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Into<Value>,
    ) {
        self.add(Kind::Counter, name, help, [], [([], value)]);
    }

    /// Adds a metric with one series for each set of label values.
    pub(crate) fn add<const N: usize>(
        &mut self,
        kind: Kind,
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        series: impl IntoIterator<Item = ([String; N], impl Into<Value>)>,
    ) {
        let series = series
            .into_iter()
            .map(|(values, value)| (values.into(), value.into()))
            .collect();
        self.families.push(Family {
            name,
            kind,
            help,
            labels: labels.into(),
            series,
        });
    }

    pub(crate) fn into_text(self) -> Result<String, fmt::Error> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut page = String::new();
        text::encode(&mut page, &registry)?;
        Ok(page)
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in &self.families {
            // Strip `_total`, because `prometheus-client` appends it to counters itself.
            let name = family.name.trim_end_matches("_total");
            let mut encoder = encoder.encode_descriptor(name, family.help, None, family.kind)?;
            for (values, value) in &family.series {
                let labels: Vec<_> = family.labels.iter().copied().zip(values).collect();
                let series = encoder.encode_family(&labels)?;
                match (family.kind, *value) {
                    (Kind::Counter, Value::Integer(n)) => ConstCounter::new(n).encode(series)?,
                    (Kind::Counter, Value::Float(n)) => ConstCounter::new(n).encode(series)?,
                    (_, Value::Integer(n)) => ConstGauge::new(n).encode(series)?,
                    (_, Value::Float(n)) => ConstGauge::new(n).encode(series)?,
                }
            }
        }
        Ok(())
    }
}
