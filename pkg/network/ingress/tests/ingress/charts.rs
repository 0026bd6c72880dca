//! What `svcnet ingress report` says about the Ingresses of well-known Helm charts.

use svcnet_ingress::inspect::report::Objects;

const CHARTS: &str = include_str!("charts.yaml");

fn is_routine_line(line: &str) -> bool {
    line.starts_with("served: ") || line.contains(": no effect: ")
}

#[test]
fn charts_are_served_in_full_or_with_the_line_that_differs() {
    let mut full = 0;
    let mut differing = 0;
    let mut failures = Vec::new();
    for chart in CHARTS.split("\n#= ").skip(1) {
        let (title, manifest) = chart.split_once('\n').unwrap();
        let mut objects = Objects::default();
        objects.add_manifest(manifest).unwrap();
        let report = objects.report();
        let text = report.to_string();

        let lines = text.lines().filter_map(|line| line.strip_prefix("  "));
        let actual: Vec<&str> = lines.filter(|line| !is_routine_line(line)).collect();
        let expected: Vec<&str> = manifest
            .lines()
            .filter_map(|line| line.strip_prefix("#> "))
            .collect();

        let is_parsed = !report.ingresses.is_empty() && report.others == 0 && report.unread.is_empty();
        let has_summary = !expected.is_empty() || text.ends_with("Ingresses are served in full\n");
        if actual != expected || !is_parsed || !has_summary {
            failures.push(format!("{title}:\n{text}"));
        }

        match expected.len() {
            0 => full += 1,
            1 => differing += 1,
            _ => panic!("{title}: more than one line differs"),
        }
    }

    assert!(failures.is_empty(), "{}", failures.concat());

    let sentence = format!(
        "Of {} charts, {full} are served in full, and {differing} with one line that differs",
        full + differing
    );
    assert!(
        include_str!("../../../../../test/conformance/suites/README.md").contains(&sentence),
        "{sentence}"
    );
}
