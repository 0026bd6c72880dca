//! Renders the view model as lines for a terminal.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use svcnet_status::Severity;

use crate::node_paths::AgentRow;
use crate::problems::ProblemRow;
use crate::services::{EndpointState, ServiceRow};
use crate::view_model::ViewModel;

/// Lists in a cell are truncated after this many entries.
const LIST_ITEMS_MAX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    Plain,
    Bold,
    Dim,
    Warning,
    Fault,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) style: Style,
    /// The text, without control characters.
    pub(crate) text: String,
}

impl Line {
    pub(crate) fn new(style: Style, text: &str) -> Self {
        let text = blank_control_characters(text);
        Self { style, text }
    }
}

/// Replaces control characters with spaces: messages of conditions and Events are untrusted, and must not
/// control the terminal.
fn blank_control_characters(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn pluralize(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn abbreviated_list<T: AsRef<str>>(names: impl IntoIterator<Item = T>, limit: usize) -> String {
    let mut names = names.into_iter();
    let listed: Vec<String> = names
        .by_ref()
        .take(limit)
        .map(|name| name.as_ref().to_string())
        .collect();
    match names.count() {
        0 => listed.join(", "),
        omitted => format!("{} +{omitted}", listed.join(", ")),
    }
}

fn rate_text(rate: f64) -> String {
    let decimals = if rate > 0.0 && rate < 10.0 { 1 } else { 0 };
    format!("{rate:.decimals$}")
}

pub(crate) fn summary(view_model: &ViewModel) -> String {
    let faults = view_model
        .problems
        .values()
        .filter(|problem| problem.fault)
        .count();
    let problems = if faults == 0 {
        "No problems".to_string()
    } else {
        pluralize(faults, "problem")
    };

    let services = pluralize(view_model.services.len(), "Service");
    let nodes = pluralize(view_model.nodes.len(), "node");
    format!("{problems} among {services} on {nodes}")
}

/// Renders the view model. Sentences are wrapped at `width`; table rows may be longer.
pub(crate) fn lines(view_model: &ViewModel, width: usize) -> Vec<Line> {
    let mut lines = vec![Line::new(Style::Bold, &summary(view_model))];
    if view_model.agents.values().any(|agent| agent.error.is_none()) {
        lines.push(Line::new(Style::Dim, &traffic_summary(view_model)));
    }

    for part in [
        problems(view_model, width),
        nodes(view_model),
        features(view_model),
        services(view_model),
    ] {
        if !part.is_empty() {
            lines.push(Line::new(Style::Plain, ""));
            lines.extend(part);
        }
    }
    lines
}

fn traffic_summary(view_model: &ViewModel) -> String {
    let mut open = 0;
    let mut connections = 0.0;
    let mut requests = 0.0;
    for traffic in view_model.traffic.values() {
        open += traffic.connections.open;
        connections += traffic.connections.rate;
        requests += traffic.requests;
    }

    format!(
        "{}, {} connections/s, {} requests/s",
        pluralize(open, "open connection"),
        rate_text(connections),
        rate_text(requests)
    )
}

/// The warnings about missing data, followed by the findings.
fn problems(view_model: &ViewModel, width: usize) -> Vec<Line> {
    let mut lines = Vec::new();
    for warning in view_model.warnings.values() {
        lines.extend(wrap(Style::Warning, "! ", warning, width));
    }

    for ProblemRow { finding, .. } in view_model.problems.values() {
        let (style, prefix) = match finding.severity {
            Severity::Error => (Style::Fault, "✕ "),
            Severity::Warning => (Style::Warning, "! "),
            Severity::Note => (Style::Dim, "· "),
        };
        let prefix = if finding.caused_by.is_some() {
            "↳ "
        } else {
            prefix
        };
        let text = format!("{} [{}]", finding.text, finding.id);
        lines.extend(wrap(style, prefix, &text, width));
    }
    lines
}

fn wrap(style: Style, prefix: &str, text: &str, width: usize) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut line = prefix.to_string();
    for word in text.split_whitespace() {
        if line.chars().count() + word.chars().count() > width && line.chars().count() > 2 {
            lines.push(Line::new(style, line.trim_end()));
            line = "  ".to_string();
        }
        line.push_str(word);
        line.push(' ');
    }

    lines.push(Line::new(style, line.trim_end()));
    lines
}

fn table<const N: usize>(header: [&str; N], rows: Vec<(Style, [String; N])>) -> Vec<Line> {
    let mut styles = vec![Style::Dim];
    let mut cells = vec![header.map(str::to_string)];
    for (style, row) in rows {
        styles.push(style);
        cells.push(row.map(|cell| blank_control_characters(&cell)));
    }

    let text = svcnet_text::table(&cells);
    styles
        .into_iter()
        .zip(text.lines())
        .map(|(style, text)| Line::new(style, text))
        .collect()
}

fn style(is_broken: bool) -> Style {
    if is_broken { Style::Fault } else { Style::Plain }
}

fn nodes(view_model: &ViewModel) -> Vec<Line> {
    let faulty: BTreeSet<&String> = view_model
        .problems
        .values()
        .filter(|problem| problem.fault)
        .filter_map(|problem| problem.finding.node.as_ref())
        .collect();

    let mut rows = Vec::new();
    for (name, node) in view_model.nodes.iter() {
        let paths = view_model.agents.get(name).map(AgentRow::paths_text);
        let state = if node.ready { "Ready" } else { "NotReady" };
        let cells = [
            name,
            state,
            &node.address,
            &node.pods.to_string(),
            paths.as_deref().unwrap_or("-"),
        ];
        let is_broken = !node.ready || faulty.contains(name);
        rows.push((style(is_broken), cells.map(str::to_string)));
    }

    rows.sort_by_key(|(style, _)| *style != Style::Fault);
    table(["NODE", "STATE", "ADDRESS", "PODS", "PATHS TO OTHER NODES"], rows)
}

fn features(view_model: &ViewModel) -> Vec<Line> {
    if view_model.features.is_empty() {
        return Vec::new();
    }

    let rows = view_model
        .features
        .values()
        .map(|state| (Style::Plain, [state.clone()]));
    table(["OPTIONAL FEATURES"], rows.collect())
}

fn services(view_model: &ViewModel) -> Vec<Line> {
    let faulty: BTreeSet<&String> = view_model
        .problems
        .values()
        .filter(|problem| problem.fault)
        .filter_map(|problem| problem.finding.service.as_ref())
        .collect();

    let mut services: Vec<(&String, &ServiceRow)> = view_model.services.iter().collect();
    services.sort_by_key(|(key, _)| {
        let is_faulty = faulty.contains(key);
        let is_exposed = view_model.entry_points.contains_key(*key);
        (Reverse(is_faulty), Reverse(is_exposed))
    });

    let rows = services.into_iter().map(|(key, service)| {
        let entry_points = view_model.entry_points.get(key).into_iter().flatten();
        let traffic = view_model.traffic.get(key);
        let cells = [
            key.clone(),
            traffic.map_or(0, |traffic| traffic.connections.open).to_string(),
            rate_text(traffic.map_or(0.0, |traffic| traffic.connections.rate + traffic.requests)),
            endpoints_text(service),
            abbreviated_list(entry_points.map(|entry_point| &entry_point.label), LIST_ITEMS_MAX),
        ];
        (style(faulty.contains(key)), cells)
    });

    table(
        ["SERVICE", "OPEN", "RATE", "ENDPOINTS", "FROM OUTSIDE"],
        rows.collect(),
    )
}

/// Summarizes the endpoints, as in `2/3 on n1, n2`.
fn endpoints_text(service: &ServiceRow) -> String {
    let ready = service
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.state == EndpointState::Ready)
        .count();
    let nodes: BTreeSet<&String> = service
        .endpoints
        .iter()
        .filter_map(|endpoint| endpoint.node.as_ref())
        .collect();

    match service.endpoints.len() {
        0 => service.served_by.clone().unwrap_or_else(|| "none".to_string()),
        total if nodes.is_empty() => format!("{ready}/{total}"),
        total => format!("{ready}/{total} on {}", abbreviated_list(nodes, LIST_ITEMS_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn sentences_are_wrapped_and_cannot_steer_the_terminal() {
        let notice = "a pod says \u{1b}[2Jhello\nto all who read this";
        let view_model = ViewModel {
            warnings: Arc::new([(String::new(), notice.to_string())].into()),
            ..ViewModel::default()
        };

        let texts: Vec<String> = lines(&view_model, 24).into_iter().map(|line| line.text).collect();
        let expected = [
            "No problems among 0 Services on 0 nodes",
            "",
            "! a pod says  [2Jhello",
            "  to all who read this",
        ];
        assert_eq!(texts[..4], expected);
    }

    #[test]
    fn rows_keep_their_style_and_cannot_add_lines() {
        let row = ["a\nb".to_string(), "1".to_string()];

        assert_eq!(
            table(["NAME", "PODS"], vec![(Style::Fault, row)]),
            [
                Line::new(Style::Dim, "NAME   PODS"),
                Line::new(Style::Fault, "a b    1")
            ]
        );
    }
}
