//! The tours in README.md, docs/lab.md and docs/ingress.md: every command runs as written.

use std::path::Path;
use std::process::Command;

use svcnet_e2e::{CommandOutput, LabGuard, binary, until};

/// A command and the output that the page shows for it.
struct Step {
    command: String,
    expected: Vec<String>,
}

impl Step {
    fn new(command: String) -> Self {
        Self {
            command,
            expected: Vec::new(),
        }
    }
}

fn page(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name);
    std::fs::read_to_string(path).unwrap()
}

/// Extracts the steps from indented blocks with `$` before each command, and from shell scripts.
fn steps(section: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut script: Option<String> = None;
    for line in section.lines() {
        match (&mut script, line.strip_prefix("    ")) {
            (None, _) if line == "```sh" => script = Some(String::new()),
            (Some(text), _) if line == "```" => {
                steps.push(Step::new(std::mem::take(text)));
                script = None;
            }
            (Some(text), _) => *text += &format!("{line}\n"),
            (None, Some(line)) => match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => steps.push(Step::new(command.to_string())),
                (None, Some(step)) => step.expected.push(line.to_string()),
                (None, None) => panic!("output without a command: {line}"),
            },
            (None, None) => {}
        }
    }
    steps
}

fn normalize_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Lines that contain numbers vary between runs.
fn is_constant(line: &str) -> bool {
    !line.contains(|c: char| c.is_ascii_digit() || c == '…')
}

/// Runs the steps in a lab of their own.
fn run(steps: &[Step]) {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(binary(), dir.path().join("svcnet")).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let lab = format!("tour{}", std::process::id());
    let _guard = LabGuard::new(&lab);

    let run = |command: &str, node: Option<&str>| {
        let inside = node.map(|node| format!("svcnet lab exec {node} "));
        let script = format!("{}bash -c \"$0\"", inside.unwrap_or_default());
        let in_lab = |text: &str| text.replace("svcnet lab ", &format!("svcnet lab --lab {lab} "));
        let mut shell = Command::new("bash");
        shell
            .args(["-c", &in_lab(&script), &in_lab(command)])
            .current_dir(dir.path())
            .env("PATH", &path);
        CommandOutput::from(shell.output().unwrap())
    };

    // The node on which the tour has opened a shell.
    let mut node = None;

    for Step { command, expected } in steps {
        match command.strip_prefix("svcnet lab exec ") {
            Some(member) if !member.contains(' ') => {
                node = Some(member);
                continue;
            }
            _ if command == "exit" => {
                node = None;
                continue;
            }
            _ => {}
        }

        let has_expected_output = |ran: &CommandOutput| {
            let output = normalize_spaces(&ran.out);
            let mut fixed = expected.iter().filter(|line| is_constant(line));
            // `svcnet why` fails if the connection would.
            let is_expected = ran.ok || command.starts_with("svcnet why ");
            is_expected && fixed.all(|line| output.contains(&normalize_spaces(line)))
        };

        // Changes take a moment to be programmed.
        let ran = if ["curl", "arping", "svcnet why"]
            .iter()
            .any(|program| command.contains(program))
        {
            until(command, || {
                let ran = run(command, node);
                has_expected_output(&ran).then_some(ran)
            })
        } else {
            run(command, node)
        };
        assert!(
            has_expected_output(&ran),
            "{command}: {expected:?}, and not {ran:?}"
        );
    }
}

#[test]
fn the_tour_of_the_readme_works() {
    let page = page("README.md");
    let commands = page.lines().filter_map(|line| line.strip_prefix("    "));
    let steps: Vec<Step> = commands
        .filter(|command| command.starts_with("svcnet lab "))
        .map(|command| Step::new(command.to_string()))
        .collect();
    assert!(steps.len() > 3);
    run(&steps);
}

#[test]
fn the_tour_of_the_lab_works() {
    let page = page("docs/lab.md");
    let (_, tour) = page.split_once("## A first tour\n").unwrap();
    let (tour, _) = tour.split_once("\n## ").unwrap();
    let steps = steps(tour);
    assert!(steps.len() > 10);
    run(&steps);
}

#[test]
fn the_tour_of_the_ingress_works() {
    let page = page("docs/ingress.md");
    let (tour, _) = page.split_once("\n## ").unwrap();
    let steps = steps(tour);
    assert!(steps.len() > 5);
    run(&steps);
}
