//! Counts and times requests by the labels of kube-apiserver's metrics.
//!
//! The process's recorder is not used, because it never removes a series. No label contains client-supplied
//! text: all values come from the table of kinds, or from the CustomResourceDefinitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use svcnet_api::Kind;
use svcnet_runtime::ops::series::{self, Gauge};
use svcnet_sync::Mutex;

/// Limit on the label sets, each of which takes about 600 bytes. Further requests are counted without their
/// resource.
const LABEL_SETS_MAX: usize = 2000;

/// kube-apiserver's buckets, in seconds. Recording rules refer to some of them.
const DURATION_BOUNDS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];
const BUCKETS_MAX: usize = DURATION_BOUNDS.len() + 1;
const SLI_BOUNDS: &[f64] = DURATION_BOUNDS.split_at(2).1;
/// From 30 minutes to 360 days.
const EXPIRY_BOUNDS: [f64; 14] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];

/// The value of the label `verb`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verb {
    Get,
    List,
    Watch,
    Connect,
    Post,
    Put,
    Patch,
    Apply,
    Delete,
    #[default]
    Other,
}

impl Verb {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::List => "LIST",
            Self::Watch => "WATCH",
            Self::Connect => "CONNECT",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Apply => "APPLY",
            Self::Delete => "DELETE",
            Self::Other => "other",
        }
    }

    fn is_long_running(self) -> bool {
        matches!(self, Self::Watch | Self::Connect)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Labels {
    pub(crate) verb: Verb,
    /// Empty for a path that is not a resource.
    pub(crate) resource: &'static str,
    pub(crate) group: &'static str,
    pub(crate) version: &'static str,
    pub(crate) subresource: &'static str,
    /// `cluster`, `namespace` or `resource`.
    pub(crate) scope: &'static str,
    pub(crate) is_dry_run: bool,
    /// Whether a CustomResourceDefinition provides the resource.
    pub(crate) is_custom: bool,
}

/// The result of a request, when the head of its response is ready.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) status: StatusCode,
    pub(crate) duration: Duration,
    /// The part of the duration that admission webhooks took.
    pub(crate) webhook_duration: Duration,
    /// The remaining lifetime of the client's certificate, in seconds.
    pub(crate) certificate_lifetime: Option<i64>,
}

#[derive(Debug, Clone)]
pub(crate) struct Histogram {
    pub(crate) bounds: &'static [f64],
    /// Inline, because separate allocations would keep pages all over the heap resident.
    counts: [u64; BUCKETS_MAX],
    pub(crate) sum: f64,
}

impl Histogram {
    fn new(bounds: &'static [f64]) -> Self {
        Self {
            bounds,
            counts: [0; BUCKETS_MAX],
            sum: 0.0,
        }
    }

    /// The count of each bucket: one for each bound, and one for the values above the last.
    pub(crate) fn counts(&self) -> &[u64] {
        &self.counts[..=self.bounds.len()]
    }

    fn record(&mut self, value: f64) {
        self.counts[self.bounds.partition_point(|bound| *bound < value)] += 1;
        self.sum += value;
    }
}

/// The requests with one label set.
#[derive(Debug, Clone)]
pub(crate) struct Series {
    /// The number of responses with each status code.
    pub(crate) codes: Vec<(u16, u64)>,
    pub(crate) duration: Histogram,
    pub(crate) sli_duration: Histogram,
}

impl Series {
    fn new() -> Self {
        Self {
            codes: Vec::new(),
            duration: Histogram::new(&DURATION_BOUNDS),
            sli_duration: Histogram::new(SLI_BOUNDS),
        }
    }

    fn record(&mut self, labels: Labels, sample: Sample) {
        // A pod behind the proxy can respond with any number.
        let code = match sample.status.canonical_reason() {
            Some(_) => sample.status.as_u16(),
            None => sample.status.as_u16() / 100 * 100,
        };
        match self.codes.iter_mut().find(|(known, _)| *known == code) {
            Some((_, count)) => *count += 1,
            None => self.codes.push((code, 1)),
        }

        if labels.verb.is_long_running() {
            return;
        }

        self.duration.record(sample.duration.as_secs_f64());
        if !labels.is_dry_run {
            let own = sample.duration.saturating_sub(sample.webhook_duration);
            self.sli_duration.record(own.as_secs_f64());
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Totals {
    pub(crate) requests: BTreeMap<Labels, Series>,
    /// The watches and sessions that are open.
    pub(crate) long_running: BTreeMap<Labels, usize>,
    pub(crate) reads_in_flight: usize,
    pub(crate) writes_in_flight: usize,
    pub(crate) certificate_lifetimes: Histogram,
    /// Keeps the series of built-in kinds while they have no watches.
    watches: BTreeMap<&'static str, Gauge>,
}

impl Totals {
    fn in_flight(&mut self, labels: Labels) -> &mut usize {
        match labels.verb {
            Verb::Watch | Verb::Connect => self.long_running.entry(labels).or_default(),
            Verb::Get | Verb::List | Verb::Other => &mut self.reads_in_flight,
            Verb::Post | Verb::Put | Verb::Patch | Verb::Apply | Verb::Delete => &mut self.writes_in_flight,
        }
    }
}

/// The measurements of one server. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Measurements {
    totals: Arc<Mutex<Totals>>,
}

/// Counts a request as in flight, until dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    measurements: Measurements,
    labels: Labels,
}

impl Measurements {
    pub(crate) fn new() -> Self {
        let totals = Totals {
            requests: BTreeMap::new(),
            long_running: BTreeMap::new(),
            reads_in_flight: 0,
            writes_in_flight: 0,
            certificate_lifetimes: Histogram::new(&EXPIRY_BOUNDS),
            watches: BTreeMap::new(),
        };
        Self {
            totals: Arc::new(Mutex::new(totals)),
        }
    }

    /// The gauge of a kind's watches. The series of a custom kind is removed with its last watch.
    pub(crate) fn watches(&self, kind: &Kind) -> Gauge {
        let labels = series::Labels::new(&[("resource", kind.plural)]);
        let gauge = Gauge::join("svcnet_apiserver_watches", &labels);
        if kind.defined.is_none() {
            self.totals.lock().watches.insert(kind.plural, gauge.clone());
        }
        gauge
    }

    pub(crate) fn begin(&self, labels: Labels) -> InFlightGuard {
        *self.totals.lock().in_flight(labels) += 1;
        InFlightGuard {
            measurements: self.clone(),
            labels,
        }
    }

    pub(crate) fn record(&self, mut labels: Labels, sample: Sample) {
        let mut totals = self.totals.lock();
        if let Some(seconds) = sample.certificate_lifetime {
            totals.certificate_lifetimes.record(seconds as f64);
        }

        // These responses can precede authorization. Clients without permissions must not fill the table.
        let is_unauthorized = matches!(sample.status.as_u16(), 401 | 403 | 405 | 429 | 503 | 504);
        let may_add = !is_unauthorized && totals.requests.len() < LABEL_SETS_MAX;
        if !may_add && !totals.requests.contains_key(&labels) {
            labels = Labels {
                verb: labels.verb,
                is_dry_run: labels.is_dry_run,
                ..Labels::default()
            };
        }
        let series = totals.requests.entry(labels).or_insert_with(Series::new);
        series.record(labels, sample);
    }

    /// Removes the series of custom resources that are no longer served, and returns a copy of the rest.
    pub(crate) fn collect(&self, is_served: impl Fn(&Labels) -> bool) -> Totals {
        let mut totals = self.totals.lock();
        totals
            .requests
            .retain(|labels, _| !labels.is_custom || is_served(labels));
        totals.clone()
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut totals = self.measurements.totals.lock();
        let count = totals.in_flight(self.labels);
        *count -= 1;
        if *count == 0 {
            totals.long_running.remove(&self.labels);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(code: u16) -> Sample {
        Sample {
            status: StatusCode::from_u16(code).unwrap(),
            duration: Duration::from_secs(3),
            webhook_duration: Duration::from_secs(2),
            certificate_lifetime: None,
        }
    }

    #[test]
    fn the_number_of_series_is_bounded() {
        let measurements = Measurements::new();
        for number in 0..2 * LABEL_SETS_MAX {
            let labels = Labels {
                resource: number.to_string().leak(),
                is_custom: true,
                ..Labels::default()
            };
            measurements.record(labels, sample(200));
        }
        for code in 600..1000 {
            measurements.record(Labels::default(), sample(code));
        }
        assert_eq!(measurements.collect(|_| true).requests.len(), LABEL_SETS_MAX + 1);

        let rest = measurements.collect(|_| false).requests;
        assert_eq!(rest.len(), 1);
        let codes = [(200, 2000), (600, 100), (700, 100), (800, 100), (900, 100)];
        assert_eq!(rest[&Labels::default()].codes, codes);
    }

    #[test]
    fn a_bucket_includes_its_bound_and_the_sli_excludes_webhooks() {
        let mut series = Series::new();
        series.record(Labels::default(), sample(200));

        for (histogram, seconds) in [(series.duration, 3.0), (series.sli_duration, 1.0)] {
            let bucket = histogram.counts.iter().position(|count| *count == 1).unwrap();
            assert_eq!(histogram.bounds[bucket], seconds);
            assert_eq!(histogram.sum, seconds);
        }
    }
}
