//! What `svcnet ingress report` says about the Ingresses of well-known Helm charts.

use svcnet_ingress::inspect::report::Objects;

const CHARTS: &str = include_str!("charts.yaml");

#[test]
fn charts_are_served_in_full_or_with_the_line_that_differs() {
    let (mut counts, mut wrong) = ([0, 0], Vec::new());
    for chart in CHARTS.split("\n#= ").skip(1) {
        let (title, manifest) = chart.split_once('\n').unwrap();
        let mut objects = Objects::default();
        objects.add_manifest(manifest).unwrap();
        let report = objects.report();
        let text = report.to_string();
        let is_usual = |line: &&str| line.starts_with("served: ") || line.contains(": no effect: ");
        let lines = text.lines().filter_map(|line| line.strip_prefix("  "));
        let found: Vec<&str> = lines.filter(|line| !is_usual(line)).collect();
        let wanted: Vec<&str> = manifest
            .lines()
            .filter_map(|line| line.strip_prefix("#> "))
            .collect();
        let is_read = !report.ingresses.is_empty() && report.others == 0 && report.unread.is_empty();
        let is_summed_up = !wanted.is_empty() || text.ends_with("Ingresses are served in full\n");
        if found != wanted || !is_read || !is_summed_up {
            wrong.push(format!("{title}:\n{text}"));
        }
        counts[wanted.len()] += 1;
    }
    assert!(wrong.is_empty(), "{}", wrong.concat());
    let [full, differing] = counts;
    let sentence = format!(
        "Of {} charts, {full} are served in full, and {differing} with one line that differs",
        full + differing
    );
    assert!(
        include_str!("../../../../../test/conformance/suites/README.md").contains(&sentence),
        "{sentence}"
    );
}
