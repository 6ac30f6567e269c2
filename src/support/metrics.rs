//! The metrics of one scrape, and the two text formats in which they are served.
//!
//! Prometheus asks for OpenMetrics; other scrapers expect the classic text format. Both are written
//! here because no library writes both. Each metric is added with its full name, so that a search
//! for a name finds the code that counts.

use std::fmt::{self, Write as _};

use hyper::HeaderMap;
use hyper::header::{ACCEPT, HeaderValue};

/// Declares an enum whose variants are the values of one label. `ALL` lists them, so that each has
/// a series from the start.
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
    pub kind: Kind,
    /// The metric's meaning, in one line.
    pub help: &'static str,
    /// The names of the labels that each series has.
    pub labels: Vec<&'static str>,
    /// The values of the labels, in the same order, and the metric's value.
    pub series: Vec<(Vec<String>, Value)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Grows until the agent restarts.
    Counter,
    Gauge,
    /// Counts observations by size.
    Histogram,
}

impl Kind {
    /// The type as both formats write it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    /// The value of a counter or a gauge.
    Number(f64),
    Histogram(Histogram),
}

impl From<f64> for Value {
    fn from(number: f64) -> Value {
        Value::Number(number)
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Value {
        Value::Number(number as f64)
    }
}

impl From<bool> for Value {
    fn from(condition: bool) -> Value {
        Value::Number(condition.into())
    }
}

impl From<Histogram> for Value {
    fn from(histogram: Histogram) -> Value {
        Value::Histogram(histogram)
    }
}

/// Observations, counted in buckets.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Histogram {
    /// The inclusive upper bounds of the buckets, ascending. One more bucket has no upper bound.
    bounds: &'static [f64],
    counts: Vec<u64>,
    sum: f64,
}

impl Histogram {
    /// A histogram without observations. `bounds` are the inclusive upper bounds of its buckets,
    /// ascending.
    pub(crate) fn new(bounds: &'static [f64]) -> Histogram {
        Histogram {
            bounds,
            counts: vec![0; bounds.len() + 1],
            sum: 0.0,
        }
    }

    pub(crate) fn observe(&mut self, value: f64) {
        self.counts[self.bounds.partition_point(|bound| *bound < value)] += 1;
        self.sum += value;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// OpenMetrics 1.0.0.
    OpenMetrics,
    /// Prometheus' classic text format 0.0.4.
    Classic,
}

impl Format {
    /// OpenMetrics if the request's `Accept` header names it, else the classic format.
    pub(crate) fn requested(headers: &HeaderMap) -> Format {
        let names_open_metrics = |value: &HeaderValue| {
            value
                .to_str()
                .is_ok_and(|value| value.contains("application/openmetrics-text"))
        };
        if headers.get_all(ACCEPT).iter().any(names_open_metrics) {
            Format::OpenMetrics
        } else {
            Format::Classic
        }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Format::Classic => "text/plain; version=0.0.4; charset=utf-8",
        }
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

    pub(crate) fn encode(&self, format: Format) -> String {
        let mut text = String::new();
        for family in &self.families {
            // Writing to a string does not fail.
            let _ = family.write(&mut text, format);
        }
        if format == Format::OpenMetrics {
            text.push_str("# EOF\n");
        }
        text
    }
}

impl Family {
    fn write(&self, text: &mut String, format: Format) -> fmt::Result {
        // In OpenMetrics the name of a counter's family lacks the suffix of its series.
        let name = match format {
            Format::OpenMetrics => self.name.strip_suffix("_total").unwrap_or(self.name),
            Format::Classic => self.name,
        };
        writeln!(text, "# HELP {name} {}", self.help)?;
        writeln!(text, "# TYPE {name} {}", self.kind.as_str())?;
        for (values, value) in &self.series {
            let labels: Vec<(&str, &str)> = self
                .labels
                .iter()
                .copied()
                .zip(values.iter().map(String::as_str))
                .collect();
            match value {
                Value::Number(number) => write_sample(text, self.name, &labels, *number)?,
                Value::Histogram(histogram) => self.write_histogram(text, &labels, histogram)?,
            }
        }
        Ok(())
    }

    fn write_histogram(
        &self,
        text: &mut String,
        labels: &[(&str, &str)],
        histogram: &Histogram,
    ) -> fmt::Result {
        let mut total = 0;
        for (number, count) in histogram.counts.iter().enumerate() {
            total += count;
            let bound = histogram
                .bounds
                .get(number)
                .map_or_else(|| "+Inf".to_owned(), |bound| format!("{bound:?}"));
            let labels = [labels, &[("le", bound.as_str())]].concat();
            write_sample(
                text,
                &format!("{}_bucket", self.name),
                &labels,
                total as f64,
            )?;
        }
        write_sample(text, &format!("{}_sum", self.name), labels, histogram.sum)?;
        write_sample(text, &format!("{}_count", self.name), labels, total as f64)
    }
}

fn write_sample(text: &mut String, name: &str, labels: &[(&str, &str)], value: f64) -> fmt::Result {
    text.push_str(name);
    for (number, (label, value)) in labels.iter().enumerate() {
        // `Debug` escapes quotes, backslashes and line breaks as both formats require.
        write!(
            text,
            "{}{label}={value:?}",
            if number == 0 { '{' } else { ',' }
        )?;
    }
    writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" })
}
