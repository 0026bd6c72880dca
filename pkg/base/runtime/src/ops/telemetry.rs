//! Logs and metrics of the process.

use std::io::IsTerminal;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tracing_subscriber::EnvFilter;

use crate::ops::output::LogWriter;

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
        .with_writer(|| LogWriter)
        .with_ansi(std::io::stderr().is_terminal());
    match format {
        LogFormat::Text => builder.with_target(false).try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    }
    .map_err(|_| AlreadySetUp)
}

/// A level applies to svcnet's crates, whose names start with `svcnet`. Libraries log warnings, except those
/// whose warnings svcnet reports itself.
fn directives(filter: &str) -> String {
    let svcnet = if filter.contains('=') { "info," } else { "" };
    format!("warn,kube_client=error,kube_runtime=error,svcnet={svcnet}{filter}")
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
    crate::ops::histogram::render(&mut text);
    text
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
}
