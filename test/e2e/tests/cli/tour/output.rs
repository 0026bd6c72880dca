//! Compares the output of a command with the lines that a page shows.

use std::sync::LazyLock;

use regex::Regex;
use svcnet_e2e::CommandOutput;

const ADDRESS: &str = r"10\.[0-9]+\.[0-9]+\.[0-9]+";
const NODE_PORT: &str = "3[0-2][0-9]{3}";
const DURATION: &str = r"(?:[0-9]+(?:\.[0-9]+)? ?(?:[nµum]?s|m|h|d))+";
/// The hash of a pod template, or the random suffix of a name.
const NAME_SUFFIX: &str = "-[bcdfghjklmnpqrstvwxz24-9]{5,10}";
/// The API, the cluster DNS and the first VPN client have the same address in every lab.
const FIXED: [&str; 3] = ["10.96.0.1", "10.96.0.10", "10.244.255.254"];
const VARYING: [&str; 4] = [ADDRESS, NODE_PORT, DURATION, NAME_SUFFIX];

/// Finds the values that vary between runs. It has one group for each entry of [`VARYING`].
static VALUES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(&format!(r"\b(?:({}))\b", VARYING.join(")|("))).unwrap());

/// The lines that a page shows for a command, each with its pattern.
pub(super) struct Expected(Vec<(String, Regex)>);

impl Expected {
    /// An address or node port that occurs in `commands` was chosen by the reader, so it must not vary.
    pub(super) fn new(shown: &[String], commands: &str) -> Self {
        let chosen: Vec<&str> = VALUES
            .find_iter(commands)
            .map(|value| value.as_str())
            .chain(FIXED)
            .collect();
        let mut lines: Vec<_> = shown
            .iter()
            .map(|line| (line.clone(), line_pattern(line, &chosen)))
            .collect();
        // A wildcard must not take the only line that a complete pattern matches.
        lines.sort_by_key(|(line, _)| line.contains('…'));
        Self(lines)
    }

    /// Each shown line must match a separate line of output. The order is free, because lists are often sorted
    /// by generated names.
    pub(super) fn check(&self, ran: &CommandOutput) -> Result<(), String> {
        let mut unmatched: Vec<String> = ran
            .out
            .lines()
            .chain(ran.err.lines())
            .map(normalize_spaces)
            .collect();
        for (shown, pattern) in &self.0 {
            let Some(index) = unmatched.iter().position(|line| pattern.is_match(line)) else {
                return Err(format!("the output lacks the line `{shown}`"));
            };
            unmatched.remove(index);
        }

        // Diagnostic commands such as `svcnet why` report a failure on standard output only.
        let error = if ran.err.trim().is_empty() {
            &ran.out
        } else {
            &ran.err
        };
        if !ran.ok && !error.lines().any(|line| self.shows(line)) {
            return Err("the command failed, and the page does not show its error".to_string());
        }
        Ok(())
    }

    fn shows(&self, line: &str) -> bool {
        let line = normalize_spaces(line);
        self.0.iter().any(|(_, pattern)| pattern.is_match(&line))
    }
}

fn line_pattern(line: &str, chosen: &[&str]) -> Regex {
    let parts: Vec<String> = line
        .split('…')
        .map(|part| text_pattern(&normalize_spaces(part), chosen))
        .collect();
    Regex::new(&format!("^{}$", parts.join(".*"))).unwrap()
}

fn text_pattern(text: &str, chosen: &[&str]) -> String {
    let mut pattern = String::new();
    let mut end = 0;
    for groups in VALUES.captures_iter(text) {
        let (kind, value) = (1..)
            .zip(VARYING)
            .find_map(|(group, kind)| Some((kind, groups.get(group)?)))
            .unwrap();
        // An age can equal a command's timeout by chance.
        if kind == DURATION || !chosen.contains(&value.as_str()) {
            pattern += &regex::escape(&text[end..value.start()]);
            pattern += kind;
            end = value.end();
        }
    }
    pattern + regex::escape(&text[end..]).as_str()
}

fn normalize_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

mod tests {
    use super::*;

    fn accepts(shown: &str, out: &str, err: &str, ok: bool) -> bool {
        let shown: Vec<String> = shown.lines().map(String::from).collect();
        let ran = CommandOutput {
            out: out.to_string(),
            err: err.to_string(),
            ok,
        };
        let commands = "create --node-port=30080 --clusterip=10.96.0.50 --timeout=5s";
        Expected::new(&shown, commands).check(&ran).is_ok()
    }

    #[test]
    fn generated_values_may_vary() {
        for (shown, out) in [
            (
                "web  10.96.0.5  80:31234/TCP  5s",
                "web 10.107.2.19 80:30007/TCP 2m3s",
            ),
            ("shop-64654d4469-ddmwl", "shop-f68747876-9q5kq"),
            ("took 0.4 ms", "took 1s"),
            ("a … (d)…", "a b c (d)"),
            ("a…\nab", "ab\nother\nac"),
        ] {
            assert!(accepts(shown, out, "", true), "{shown}");
        }
    }

    #[test]
    fn everything_else_must_be_equal() {
        for (shown, out) in [
            ("Version: v1", "Version: v2"),
            ("web 2/2 5s", "web 1/2 5s"),
            ("172.30.0.240", "172.30.0.241"),
            ("10.244.1.3:80", "10.244.1.3:8080"),
            ("10.244.1.3", "<none>"),
            ("10.96.0.50", "10.96.0.51"),
            ("80:30080/TCP", "80:30081/TCP"),
            ("shop-ddmwl", "beta-ddmwl"),
            ("Ready", "NotReady"),
            ("10.244.1.3\n10.244.2.3", "10.244.1.3"),
        ] {
            assert!(!accepts(shown, out, "", true), "{shown}");
        }
    }

    #[test]
    fn a_command_may_fail_only_if_the_page_shows_its_error() {
        assert!(accepts("error: denied", "", "error: denied", false));
        assert!(accepts("verdict: fails", "verdict: fails", "", false));
        assert!(!accepts("a created", "a created", "error: b is invalid", false));
        assert!(!accepts("", "", "", false));
    }
}
