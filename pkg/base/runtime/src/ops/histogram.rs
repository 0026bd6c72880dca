//! Histograms for code that records hundreds of thousands of values a second.
//!
//! Histograms of the `metrics` crate keep every value until the next upkeep. Here, each thread counts in
//! plain numbers ([`Pending`]) and adds them to the shared histogram in batches. There is one histogram for
//! each name and set of labels.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::ops::series::{Kind, Labels, Series};

/// A handle to a shared histogram. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Histogram(Arc<Series>);

impl Histogram {
    /// Returns the histogram with this name and these labels, which is never removed. `bounds` are the
    /// ascending upper bounds of the buckets.
    pub fn new(name: &'static str, labels: &[(&str, &str)], bounds: &'static [f64]) -> Self {
        let histogram = Self::open(name, &Labels::new(labels), bounds);
        std::mem::forget(histogram.clone());
        histogram
    }

    /// Like [`new`](Self::new), but the histogram is removed with its last handle, like any
    /// [series](crate::ops::series).
    pub fn open(name: &'static str, labels: &Labels, bounds: &'static [f64]) -> Self {
        Self(Series::open(name, labels, Kind::Histogram(bounds)))
    }

    pub fn record(&self, value: f64) {
        self.0.buckets[bucket(self.0.bounds(), value)].fetch_add(1, Ordering::Relaxed);
        self.0.add_float(value);
    }
}

fn bucket(bounds: &[f64], value: f64) -> usize {
    bounds
        .iter()
        .position(|bound| value <= *bound)
        .unwrap_or(bounds.len())
}

/// Values that a thread has not added to its histogram yet.
#[derive(Debug)]
pub struct Pending {
    bounds: &'static [f64],
    counts: Box<[u64]>,
    sum: f64,
    histogram: Option<Histogram>,
    is_empty: bool,
}

impl Pending {
    pub fn new(bounds: &'static [f64]) -> Self {
        Self {
            bounds,
            counts: vec![0; bounds.len() + 1].into(),
            sum: 0.0,
            histogram: None,
            is_empty: true,
        }
    }

    /// Records a value that has occurred `times` times.
    pub fn record(&mut self, value: f64, times: u32) {
        if times > 0 {
            self.counts[bucket(self.bounds, value)] += u64::from(times);
            self.sum += value * f64::from(times);
            self.is_empty = false;
        }
    }

    /// Adds all values to the histogram. `open` is only called for the first values.
    pub fn flush(&mut self, open: impl FnOnce(&'static [f64]) -> Histogram) {
        if self.is_empty {
            return;
        }

        let histogram = self.histogram.get_or_insert_with(|| open(self.bounds));
        for (count, cell) in self.counts.iter_mut().zip(&histogram.0.buckets) {
            if *count > 0 {
                cell.fetch_add(std::mem::take(count), Ordering::Relaxed);
            }
        }

        histogram.0.add_float(std::mem::take(&mut self.sum));
        self.is_empty = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_and_single_values_are_one_histogram() {
        const NAME: &str = "test_histogram_seconds";
        const BOUNDS: &[f64] = &[0.25, 1.0];
        let labels = [("to", "a\"b")];

        let mut pending = Pending::new(BOUNDS);
        pending.record(0.25, 3);
        pending.record(0.5, 0);
        pending.record(7.0, 1);
        pending.flush(|bounds| Histogram::new(NAME, &labels, bounds));
        pending.flush(|_| panic!("nothing to add"));
        Histogram::new(NAME, &labels, BOUNDS).record(0.5);
        drop(pending);

        let text = crate::ops::series::render();
        let lines: Vec<&str> = text.lines().filter(|line| line.contains(NAME)).collect();
        let golden = r#"# TYPE test_histogram_seconds histogram
test_histogram_seconds_bucket{to="a\"b",le="0.25"} 3
test_histogram_seconds_bucket{to="a\"b",le="1"} 4
test_histogram_seconds_bucket{to="a\"b",le="+Inf"} 5
test_histogram_seconds_sum{to="a\"b"} 8.25
test_histogram_seconds_count{to="a\"b"} 5"#;
        assert_eq!(lines.join("\n"), golden);
    }
}
