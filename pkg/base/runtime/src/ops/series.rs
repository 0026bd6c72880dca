//! Metric series that exist as long as a handle to them does.
//!
//! The recorder of the `metrics` crate never removes a series, so its macros suit only a fixed set of label
//! values. If a label names an object, a peer or an address, open the series here and store the handle with
//! the role's state for that object. The series is then removed with the object, however long it was idle.
//!
//! Handles with the same name and labels share one series. To keep a value while state is rebuilt, open the
//! new handle before dropping the old one.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use svcnet_sync::Mutex;

/// The number of series in one chunk of a scrape. An ingress histogram takes about 4 KB of text.
const CHUNK_SERIES_MAX: usize = 16;

/// No series may be dropped under this lock, because dropping one takes it.
static REGISTRY: Mutex<BTreeMap<Key, Weak<Series>>> = Mutex::new(BTreeMap::new());

/// The labels of a series, in Prometheus' text format. Series that are opened with one value share its text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels(Arc<str>);

/// A handle to a counter. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Counter(Arc<Series>);

/// A handle to a gauge. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Gauge(Arc<Series>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    name: &'static str,
    labels: Labels,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Counter,
    Gauge,
    /// A histogram with these ascending upper bounds.
    Histogram(&'static [f64]),
}

#[derive(Debug)]
pub(super) struct Series {
    key: Key,
    kind: Kind,
    /// A counter's value, or the bits of an `f64`: a gauge's value or a histogram's sum.
    pub(super) value: AtomicU64,
    /// A histogram's count for each bound, and one for larger values.
    pub(super) buckets: Box<[AtomicU64]>,
}

/// The text of all series, in chunks. The registry is not locked while text is written or sent.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    last: Option<Key>,
}

impl Labels {
    pub fn new(labels: &[(&str, &str)]) -> Self {
        let pairs: Vec<String> = labels
            .iter()
            .map(|(label, value)| format!("{label}=\"{}\"", escape_label_value(value)))
            .collect();
        Self(pairs.join(",").into())
    }
}

impl Counter {
    pub fn open(name: &'static str, labels: &Labels) -> Self {
        Self(Series::open(name, labels, Kind::Counter))
    }

    #[inline]
    pub fn increment(&self, count: u64) {
        self.0.value.fetch_add(count, Ordering::Relaxed);
    }
}

impl Gauge {
    /// Opens a gauge and sets its value.
    #[must_use = "the series is removed with its last handle"]
    pub fn open(name: &'static str, labels: &Labels, value: f64) -> Self {
        let gauge = Self(Series::open(name, labels, Kind::Gauge));
        gauge.set(value);
        gauge
    }

    pub fn set(&self, value: f64) {
        self.0.value.store(value.to_bits(), Ordering::Relaxed);
    }

    /// Opens a gauge without changing its value, which is 0 for a new series.
    #[must_use = "the series is removed with its last handle"]
    pub fn join(name: &'static str, labels: &Labels) -> Self {
        Self(Series::open(name, labels, Kind::Gauge))
    }

    pub fn add(&self, amount: f64) {
        self.0.add_float(amount);
    }
}

/// All series in Prometheus' text format.
pub fn render() -> String {
    Chunks::default().collect()
}

impl Series {
    pub(super) fn open(name: &'static str, labels: &Labels, kind: Kind) -> Arc<Self> {
        let key = Key {
            name,
            labels: labels.clone(),
        };
        let mut registry = REGISTRY.lock();
        if let Some(series) = registry.get(&key).and_then(Weak::upgrade) {
            return series;
        }

        let bucket_count = match kind {
            Kind::Counter | Kind::Gauge => 0,
            Kind::Histogram(bounds) => bounds.len() + 1,
        };
        let series = Arc::new(Self {
            key: key.clone(),
            kind,
            value: AtomicU64::new(0),
            buckets: (0..bucket_count).map(|_| AtomicU64::new(0)).collect(),
        });
        registry.insert(key, Arc::downgrade(&series));
        series
    }

    /// Adds to a gauge's value or a histogram's sum.
    pub(super) fn add_float(&self, amount: f64) {
        // This never fails, because the closure always returns a new value.
        _ = self
            .value
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |bits| {
                Some((f64::from_bits(bits) + amount).to_bits())
            });
    }

    pub(super) fn bounds(&self) -> &'static [f64] {
        match self.kind {
            Kind::Counter | Kind::Gauge => &[],
            Kind::Histogram(bounds) => bounds,
        }
    }

    fn write_type(&self, out: &mut String) {
        let kind = match self.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram(_) => "histogram",
        };
        _ = writeln!(out, "# TYPE {} {kind}", self.key.name);
    }

    fn write_samples(&self, out: &mut String) {
        let name = self.key.name;
        let labels = &self.key.labels.0;
        let value = self.value.load(Ordering::Relaxed);

        match self.kind {
            Kind::Counter => {
                _ = writeln!(out, "{name}{{{labels}}} {value}");
            }
            Kind::Gauge => {
                _ = writeln!(out, "{name}{{{labels}}} {}", f64::from_bits(value));
            }
            Kind::Histogram(bounds) => {
                let comma = if labels.is_empty() { "" } else { "," };
                let mut total = 0;
                for (index, count) in self.buckets.iter().enumerate() {
                    total += count.load(Ordering::Relaxed);
                    let bound = bounds.get(index).map_or("+Inf".to_string(), f64::to_string);
                    _ = writeln!(out, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {total}");
                }

                _ = writeln!(out, "{name}_sum{{{labels}}} {}", f64::from_bits(value));
                _ = writeln!(out, "{name}_count{{{labels}}} {total}");
            }
        }
    }
}

impl Drop for Series {
    fn drop(&mut self) {
        let mut registry = REGISTRY.lock();
        // Another thread may already have opened a new series with this key.
        let entry = registry.get(&self.key);
        if entry.is_some_and(|series| series.strong_count() == 0) {
            registry.remove(&self.key);
        }
    }
}

impl Iterator for Chunks {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let start = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let batch: Vec<Arc<Series>> = REGISTRY
            .lock()
            .range((start, Bound::Unbounded))
            .filter_map(|(_, series)| series.upgrade())
            .take(CHUNK_SERIES_MAX)
            .collect();
        if batch.is_empty() {
            return None;
        }

        let mut text = String::new();
        for series in batch {
            if self.last.as_ref().is_none_or(|last| last.name != series.key.name) {
                series.write_type(&mut text);
            }
            series.write_samples(&mut text);
            self.last = Some(series.key.clone());
        }
        Some(text)
    }
}

fn escape_label_value(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines_of(name: &str) -> Vec<String> {
        let text = render();
        let lines = text.lines().filter(|line| line.contains(name));
        lines.map(str::to_string).collect()
    }

    #[test]
    fn a_series_exists_until_its_last_handle_is_dropped() {
        const NAME: &str = "test_owned_total";
        let first = Counter::open(NAME, &Labels::new(&[("of", "a")]));
        let second = Counter::open(NAME, &Labels::new(&[("of", "a")]));
        first.increment(2);
        second.increment(3);

        drop(first);
        let expected = ["# TYPE test_owned_total counter", "test_owned_total{of=\"a\"} 5"];
        assert_eq!(lines_of(NAME), expected);

        drop(second);
        assert!(lines_of(NAME).is_empty());
        assert!(REGISTRY.lock().keys().all(|key| key.name != NAME));
    }

    #[test]
    fn a_metric_that_spans_chunks_has_one_type_line() {
        const NAME: &str = "test_spanning";
        let gauges: Vec<Gauge> = (0..3 * CHUNK_SERIES_MAX)
            .map(|number| Gauge::open(NAME, &Labels::new(&[("of", &number.to_string())]), 0.5))
            .collect();

        let lines = lines_of(NAME);
        assert_eq!(lines.len(), gauges.len() + 1);
        assert_eq!(
            lines[..2],
            ["# TYPE test_spanning gauge", "test_spanning{of=\"0\"} 0.5"]
        );
    }
}
