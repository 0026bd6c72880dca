//! The tours in README.md, docs/lab.md and docs/ingress.md: every command runs as written.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use svcnet_e2e::{CommandOutput, LabGuard, binary, wait_until};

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

    fn accepts(&self, ran: &CommandOutput) -> bool {
        // `svcnet why` fails if the connection would.
        if !ran.ok && !self.command.starts_with("svcnet why ") {
            return false;
        }

        let output = normalize_spaces(&ran.out);
        self.expected
            .iter()
            .filter(|line| is_constant(line))
            .all(|line| output.contains(&normalize_spaces(line)))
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

/// A shell whose `svcnet lab` commands apply to a lab of its own.
struct Shell {
    _guard: LabGuard,
    lab: String,
    dir: tempfile::TempDir,
}

impl Shell {
    fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(binary(), dir.path().join("svcnet")).unwrap();
        let lab = format!(
            "tour{}x{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        Self {
            _guard: LabGuard::new(&lab),
            lab,
            dir,
        }
    }

    fn run(&self, command: &str, node: Option<&str>) -> CommandOutput {
        let inside = node.map(|node| format!("svcnet lab exec {node} "));
        let script = format!("{}bash -c \"$0\"", inside.unwrap_or_default());
        let path = format!("{}:{}", self.dir.path().display(), std::env::var("PATH").unwrap());

        let output = Command::new("bash")
            .args(["-c", &self.in_lab(&script), &self.in_lab(command)])
            .current_dir(self.dir.path())
            .env("PATH", path)
            .output();
        CommandOutput::from(output.unwrap())
    }

    fn in_lab(&self, text: &str) -> String {
        text.replace("svcnet lab ", &format!("svcnet lab --lab {} ", self.lab))
    }
}

fn run(steps: &[Step]) {
    let shell = Shell::new();
    // The node on which the tour has opened a shell.
    let mut node = None;

    for step in steps {
        let Step { command, expected } = step;
        if let Some(member) = command.strip_prefix("svcnet lab exec ")
            && !member.contains(' ')
        {
            node = Some(member);
            continue;
        }
        if command == "exit" {
            node = None;
            continue;
        }

        // Changes take a moment to be programmed.
        let is_polled = ["curl", "arping", "svcnet why"]
            .iter()
            .any(|program| command.contains(program));
        if is_polled {
            wait_until(command, || step.accepts(&shell.run(command, node)));
        } else {
            let ran = shell.run(command, node);
            assert!(step.accepts(&ran), "{command}: {expected:?}, and not {ran:?}");
        }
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
fn slow_the_tour_of_the_lab_works() {
    let page = page("docs/lab.md");
    let (_, tour) = page.split_once("## A first tour\n").unwrap();
    let (tour, _) = tour.split_once("\n## ").unwrap();
    let steps = steps(tour);
    assert!(steps.len() > 10);
    run(&steps);
}

#[test]
fn slow_the_tour_of_the_ingress_works() {
    let page = page("docs/ingress.md");
    let (tour, _) = page.split_once("\n## ").unwrap();
    let steps = steps(tour);
    assert!(steps.len() > 5);
    run(&steps);
}
