//! Logs and metrics of the process.

use std::fmt;
use std::io::IsTerminal;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use svcnet_text::terminal::{Escaping, printable};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

use crate::ops::output::LogWriter;
use crate::ops::series::Chunks;

const DRAIN_INTERVAL: Duration = Duration::from_secs(10);

/// The format of log lines (`--log-format`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// One readable line per event, coloured on a terminal.
    #[default]
    Text,
    /// One JSON object per event.
    Json,
}

#[derive(Debug, thiserror::Error)]
#[error("telemetry is already set up")]
pub struct AlreadySetUp;

/// Logs to standard error. `filter` is a level such as `info`, or `tracing` directives such as
/// `svcnet_proxy=debug`.
pub fn log_to_stderr(filter: &str, format: LogFormat) -> Result<(), AlreadySetUp> {
    let filter = EnvFilter::try_new(directives(filter)).unwrap_or_else(|_| EnvFilter::new("info"));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal());

    match format {
        LogFormat::Text => builder
            .with_writer(|| LogWriter)
            .fmt_fields(PrintableFields)
            .with_target(false)
            .try_init(),
        LogFormat::Json => builder
            .with_writer(|| Escaping::new(LogWriter))
            .json()
            .flatten_event(true)
            .try_init(),
    }
    .map_err(|_| AlreadySetUp)
}

/// Formats the message and the fields of a log line. They may quote users' objects, which must neither
/// control the terminal nor forge a line.
struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

/// A level applies to svcnet's crates, whose names start with `svcnet`. Libraries log warnings, except those
/// whose warnings svcnet reports itself, and hickory's decoder, which warns about each unusual packet.
fn directives(filter: &str) -> String {
    let svcnet = if filter.contains('=') { "info," } else { "" };
    format!("warn,hickory_proto=error,kube_client=error,kube_runtime=error,svcnet={svcnet}{filter}")
}

/// Records the values of the `metrics` macros.
pub fn record_metrics() -> Result<PrometheusHandle, AlreadySetUp> {
    PrometheusBuilder::new()
        .set_buckets(&[0.0001, 0.0005, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0])
        .map_err(|_| AlreadySetUp)?
        .install_recorder()
        .map_err(|_| AlreadySetUp)
}

/// All metrics in Prometheus' text format.
pub fn render(metrics: &PrometheusHandle) -> String {
    let mut text = metrics.render();
    text.extend(Chunks::default());
    text
}

/// Periodically counts the values of `metrics::histogram!` in their buckets. The recorder stores each value
/// until then, so a process that nobody scrapes would grow without a bound.
pub async fn drain_histograms(metrics: PrometheusHandle) {
    let mut ticks = crate::ticks::every(DRAIN_INTERVAL);
    loop {
        ticks.tick().await;
        metrics.run_upkeep();
    }
}

/// Converts a duration to milliseconds for log lines, rounded to one decimal place.
pub fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_directives_are_valid_filters() {
        for filter in ["debug", "svcnet_proxy=debug", "info,svcnet_proxy=trace"] {
            let directives = directives(filter);
            assert!(EnvFilter::try_new(&directives).is_ok(), "{directives}");
        }
    }

    #[test]
    fn dns_clients_cannot_fill_the_log() {
        let subscriber = tracing_subscriber::fmt().with_env_filter(directives("info"));
        tracing::subscriber::with_default(subscriber.finish(), || {
            assert!(!tracing::enabled!(target: "hickory_proto::op::message", tracing::Level::WARN));
            assert!(tracing::enabled!(target: "rustls", tracing::Level::WARN));
        });
    }

    #[test]
    fn log_lines_contain_no_control_characters() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(file.reopen().unwrap())
            .with_ansi(false)
            .fmt_fields(PrintableFields)
            .finish();
        let text = "a\u{1b}[2J\r\nb";
        tracing::subscriber::with_default(subscriber, || tracing::warn!(%text, "invalid: {text}"));

        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.contains(r"text=a\u{1b}[2J\r\nb"), "{log:?}");
        assert!(!log.trim_end().contains(char::is_control), "{log:?}");
    }
}
