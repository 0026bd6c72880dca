//! Writes the measurements of requests in Prometheus' text format. Label values are validated names, which
//! need no escaping.

use std::fmt::Write as _;
use std::sync::Arc;

use crate::http::measurements::{Histogram, Labels, Series, Totals, Verb};
use crate::object::Subresource;

/// The number of label sets in a chunk. A histogram takes about 5 KB for each label set.
const CHUNK_LABEL_SETS: usize = 8;

/// A metric that has series for each label set.
struct Family {
    name: &'static str,
    type_: &'static str,
    write: fn(&mut String, &str, &Labels, &Series),
}

static FAMILIES: [Family; 4] = [
    Family {
        name: "apiserver_request_total",
        type_: "counter",
        write: write_codes,
    },
    Family {
        name: "apiserver_request_terminations_total",
        type_: "counter",
        write: write_terminations,
    },
    Family {
        name: "apiserver_request_duration_seconds",
        type_: "histogram",
        write: |text, name, labels, series| {
            write_histogram(text, name, &with_dry_run(labels), &series.duration)
        },
    },
    Family {
        name: "apiserver_request_sli_duration_seconds",
        type_: "histogram",
        write: |text, name, labels, series| {
            write_histogram(text, name, &common_labels(labels), &series.sli_duration)
        },
    },
];

/// Writes the metrics whose size does not depend on past requests.
pub(super) fn write_gauges(text: &mut String, totals: &Totals) {
    let name = "apiserver_current_inflight_requests";
    _ = writeln!(text, "# TYPE {name} gauge");
    _ = writeln!(
        text,
        "{name}{{request_kind=\"mutating\"}} {}",
        totals.writes_in_flight
    );
    _ = writeln!(
        text,
        "{name}{{request_kind=\"readOnly\"}} {}",
        totals.reads_in_flight
    );

    let name = "apiserver_longrunning_requests";
    _ = writeln!(text, "# TYPE {name} gauge");
    for (labels, count) in &totals.long_running {
        _ = writeln!(text, "{name}{{{}}} {count}", common_labels(labels));
    }

    let name = "apiserver_client_certificate_expiration_seconds";
    _ = writeln!(text, "# TYPE {name} histogram");
    write_histogram(text, name, "", &totals.certificate_lifetimes);
}

/// The text of the counters and histograms, in pieces.
pub(super) fn chunks(totals: Totals) -> impl Iterator<Item = String> {
    let all: Arc<[(Labels, Series)]> = totals.requests.into_iter().collect();
    FAMILIES.iter().flat_map(move |family| {
        let all = all.clone();
        let bodies = (0..all.len()).step_by(CHUNK_LABEL_SETS).map(move |start| {
            let mut text = String::new();
            for (labels, series) in all[start..].iter().take(CHUNK_LABEL_SETS) {
                (family.write)(&mut text, family.name, labels, series);
            }
            text
        });

        let head = format!("# TYPE {} {}\n", family.name, family.type_);
        std::iter::once(head).chain(bodies.filter(|text| !text.is_empty()))
    })
}

fn write_codes(text: &mut String, name: &str, labels: &Labels, series: &Series) {
    let labels = with_dry_run(labels);
    for (code, count) in &series.codes {
        _ = writeln!(text, "{name}{{code=\"{code}\",{labels}}} {count}");
    }
}

/// Counts the requests that this server has terminated because of a limit or a timeout.
fn write_terminations(text: &mut String, name: &str, labels: &Labels, series: &Series) {
    // For proxied requests and evictions, these codes come from a pod or a disruption budget. Dry runs would
    // repeat a label set.
    if labels.verb == Verb::Connect
        || labels.subresource == Subresource::Eviction.as_str()
        || labels.is_dry_run
    {
        return;
    }
    for (code, count) in &series.codes {
        if matches!(code, 429 | 504) {
            _ = writeln!(
                text,
                "{name}{{code=\"{code}\",{}}} {count}",
                common_labels(labels)
            );
        }
    }
}

fn write_histogram(text: &mut String, name: &str, labels: &str, histogram: &Histogram) {
    if histogram.counts().iter().all(|count| *count == 0) {
        return;
    }

    let comma = if labels.is_empty() { "" } else { "," };
    let mut total = 0;
    for (index, count) in histogram.counts().iter().enumerate() {
        total += count;
        let bound = histogram
            .bounds
            .get(index)
            .map_or_else(|| "+Inf".to_string(), f64::to_string);
        _ = writeln!(text, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {total}");
    }

    _ = writeln!(text, "{name}_sum{{{labels}}} {}", histogram.sum);
    _ = writeln!(text, "{name}_count{{{labels}}} {total}");
}

fn common_labels(labels: &Labels) -> String {
    let Labels {
        resource,
        group,
        version,
        subresource,
        scope,
        ..
    } = labels;
    let component = if resource.is_empty() { "" } else { "apiserver" };
    let verb = labels.verb.label();
    format!(
        "component=\"{component}\",group=\"{group}\",resource=\"{resource}\",scope=\"{scope}\",\
         subresource=\"{subresource}\",verb=\"{verb}\",version=\"{version}\""
    )
}

fn with_dry_run(labels: &Labels) -> String {
    let dry_run = if labels.is_dry_run { "All" } else { "" };
    format!("dry_run=\"{dry_run}\",{}", common_labels(labels))
}
