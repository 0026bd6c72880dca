//! Tables of commands and their expected output, as text (`tables/*.txt`):
//!
//! ```text
//! server: --service-node-port-range 30000-30100        more server flags, before the first case
//!
//! ## a title
//! source: the upstream file that defines this
//! kubectl: 1.28-1.31                                    only for these versions; either end may be missing
//! $ kubectl create configmap a                          run by bash, in a namespace of its own
//! | a line of standard input
//!   a line of standard output
//! ! a line of standard error
//! ? 1                                                   the exit code; 0 if omitted
//! ```
//!
//! `[..]` matches anything within a line, a line of `...` any number of lines, `[NS]` the case's namespace.
//! All commands of a case share that namespace. A command that begins with `$~` is retried until its output
//! matches, for work that controllers do asynchronously. Standard input that begins with `{` is preceded by a
//! line `---`: kubectl up to 1.32 takes it for JSON otherwise.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::Server;

/// How long a retried command may take to match.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A kubectl binary and its minor version, such as `33`.
#[derive(Debug, Clone)]
pub struct Kubectl {
    path: PathBuf,
    minor: u32,
}

/// The output of `kubectl version --client -o json`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VersionOutput {
    client_version: ClientVersion,
}

#[derive(Deserialize)]
struct ClientVersion {
    /// Some distributions append a `+`.
    minor: String,
}

impl Kubectl {
    /// The binaries in `SVCNET_CONFORMANCE_KUBECTL`, separated by colons, one for each minor version; by
    /// default the one on the PATH.
    ///
    /// # Panics
    /// If there is no kubectl: a skipped test would hide failures.
    pub fn all() -> Vec<Self> {
        let paths = std::env::var("SVCNET_CONFORMANCE_KUBECTL").unwrap_or_default();
        if paths.is_empty() {
            return vec![Self::from_path(Path::new("kubectl"))];
        }

        let mut minors = BTreeSet::new();
        let mut binaries = Vec::new();
        for path in paths.split(':') {
            let kubectl = Self::from_path(Path::new(path));
            if minors.insert(kubectl.minor) {
                binaries.push(kubectl);
            }
        }
        binaries
    }

    fn from_path(path: &Path) -> Self {
        let output = Command::new(path)
            .args(["version", "--client", "-o", "json"])
            .output();
        let output = output.unwrap_or_else(|error| panic!("no kubectl at {}: {error}", path.display()));

        let version: Option<VersionOutput> = serde_json::from_slice(&output.stdout).ok();
        let minor =
            version.and_then(|version| version.client_version.minor.trim_end_matches('+').parse().ok());

        Self {
            path: path.to_path_buf(),
            minor: minor.unwrap_or_else(|| panic!("{} reports no version: {output:?}", path.display())),
        }
    }
}

/// A command and its expected output.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Step {
    command: String,
    is_retried: bool,
    stdin: String,
    stdout: Vec<String>,
    stderr: Vec<String>,
    exit_code: i32,
}

/// A case of the table: commands that share a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Case {
    title: String,
    /// The minor versions of kubectl to which the case applies.
    versions: RangeInclusive<u32>,
    steps: Vec<Step>,
}

/// A parsed table.
#[derive(Debug, Default)]
struct Table {
    server_flags: Vec<String>,
    cases: Vec<Case>,
}

impl Table {
    fn parse(text: &str) -> Self {
        let mut table = Self::default();
        for (index, line) in text.lines().enumerate() {
            if table.parse_line(line).is_none() {
                panic!("line {}: {line:?} is not part of a table", index + 1);
            }
        }
        table
    }

    /// Adds a line to the table. Returns `None` if it is malformed or out of place.
    fn parse_line(&mut self, line: &str) -> Option<()> {
        if line.is_empty() || line.starts_with("# ") || line.starts_with("source: ") {
            return Some(());
        }

        if let Some(title) = line.strip_prefix("## ") {
            self.cases.push(Case {
                title: title.to_string(),
                versions: 0..=u32::MAX,
                steps: Vec::new(),
            });
            return Some(());
        }

        if let Some(flags) = line.strip_prefix("server: ") {
            self.server_flags
                .extend(flags.split_whitespace().map(str::to_string));
            return Some(());
        }

        let case = self.cases.last_mut()?;
        if let Some(range) = line.strip_prefix("kubectl: ") {
            case.versions = parse_versions(range)?;
            return Some(());
        }

        if let Some(command) = line.strip_prefix('$') {
            case.steps.push(Step {
                is_retried: command.starts_with('~'),
                command: command.trim_start_matches('~').trim().to_string(),
                ..Step::default()
            });
            return Some(());
        }

        let step = case.steps.last_mut()?;
        let (marker, text) = line.split_at_checked(1)?;
        let text = text.strip_prefix(' ').unwrap_or(text);
        match marker {
            "|" => step.stdin += &format!("{text}\n"),
            " " => step.stdout.push(text.to_string()),
            "!" => step.stderr.push(text.to_string()),
            "?" => step.exit_code = text.trim().parse().ok()?,
            _ => return None,
        }
        Some(())
    }
}

/// Parses a range such as `1.28-1.31` into minor versions.
fn parse_versions(range: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = range.split_once('-')?;
    Some(parse_minor(first, 0)?..=parse_minor(last, u32::MAX)?)
}

fn parse_minor(version: &str, default: u32) -> Option<u32> {
    match version.trim() {
        "" => Some(default),
        version => version.strip_prefix("1.")?.parse().ok(),
    }
}

/// Whether the lines match the expected ones.
fn matches(expected: &[String], lines: &[&str]) -> bool {
    match (expected.split_first(), lines.split_first()) {
        (None, rest) => rest.is_none(),
        (Some((first, after)), _) if first == "..." => {
            (0..=lines.len()).any(|skip| matches(after, &lines[skip..]))
        }
        (Some((first, after)), Some((line, rest))) => {
            line_matches(first.trim_end(), line.trim_end()) && matches(after, rest)
        }
        (Some(_), None) => false,
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((prefix, pattern_rest)) = pattern.split_once("[..]") else {
        return pattern == line;
    };
    let Some(rest) = line.strip_prefix(prefix) else {
        return false;
    };

    (0..=rest.len())
        .filter(|index| rest.is_char_boundary(*index))
        .any(|index| line_matches(pattern_rest, &rest[index..]))
}

/// The result of a command, with the namespace replaced by `[NS]`.
struct CommandOutput {
    stdout: String,
    stderr: String,
    exit_code: i32,
}

impl Step {
    fn accepts(&self, output: &CommandOutput) -> bool {
        let stdout: Vec<&str> = output.stdout.lines().collect();
        let stderr: Vec<&str> = output.stderr.lines().collect();
        matches(&self.stdout, &stdout) && matches(&self.stderr, &stderr) && output.exit_code == self.exit_code
    }

    /// Formats the actual and the expected output in the syntax of a table.
    fn describe_mismatch(&self, output: &CommandOutput) -> String {
        let mut text = format!("$ {}\n", self.command);
        for line in output.stdout.lines() {
            _ = writeln!(text, "  {line}");
        }
        for line in output.stderr.lines() {
            _ = writeln!(text, "! {line}");
        }
        _ = writeln!(text, "? {}", output.exit_code);

        text += "--- wanted\n";
        for line in &self.stdout {
            _ = writeln!(text, "  {line}");
        }
        for line in &self.stderr {
            _ = writeln!(text, "! {line}");
        }
        _ = writeln!(text, "? {}", self.exit_code);
        text
    }
}

/// Directory of the `kubectl` wrapper that the cases run.
const WRAPPER_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bin");

/// The environment in which a case's commands run.
struct CaseEnv<'a> {
    server: &'a Server,
    namespace: String,
    dir: PathBuf,
    kubectl: PathBuf,
    cache: PathBuf,
}

impl<'a> CaseEnv<'a> {
    /// Creates the namespace, and a kubeconfig that defaults to it.
    fn create(server: &'a Server, kubectl: &'a Kubectl, number: usize) -> Self {
        let namespace = format!("c{}-{number}", kubectl.minor);
        let dir = server.path(&namespace);
        let case_env = Self {
            server,
            namespace,
            dir,
            kubectl: which(&kubectl.path),
            cache: server.path(&format!("cache-{}", kubectl.minor)),
        };

        std::fs::create_dir_all(&case_env.dir)
            .unwrap_or_else(|error| panic!("the case's directory: {error}"));
        case_env.write_kubeconfig();

        let output = case_env.run(&format!("kubectl create namespace {}", case_env.namespace), "");
        assert_eq!(output.exit_code, 0, "{}{}", output.stdout, output.stderr);
        case_env
    }

    fn write_kubeconfig(&self) {
        let config = std::fs::read_to_string(self.server.kubeconfig())
            .unwrap_or_else(|error| panic!("the kubeconfig: {error}"));

        let context = format!("  context:\n    namespace: {}", self.namespace);
        let config = config.replacen("  context:", &context, 1);
        assert!(config.contains(&context), "unexpected kubeconfig: {config}");

        std::fs::write(self.dir.join("config"), config)
            .unwrap_or_else(|error| panic!("the kubeconfig: {error}"));
    }

    fn run(&self, command: &str, stdin: &str) -> CommandOutput {
        let path = std::env::var("PATH").unwrap_or_default();
        let child = Command::new("bash")
            .args(["-c", command])
            .env("PATH", format!("{WRAPPER_DIR}:{path}"))
            .env("CASE_KUBECTL", &self.kubectl)
            .env("CASE_DIR", &self.dir)
            .env("CASE_CACHE", &self.cache)
            .env("HOME", &self.dir)
            .env("NS", &self.namespace)
            .env("SERVER_DIR", self.server.dir())
            .env_remove("KUBECONFIG")
            .current_dir(&self.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.unwrap_or_else(|error| panic!("bash: {error}"));

        if let Some(mut pipe) = child.stdin.take() {
            let stdin = if stdin.starts_with('{') {
                format!("---\n{stdin}")
            } else {
                stdin.to_string()
            };
            // A command that does not read its input closes the pipe.
            _ = pipe.write_all(stdin.as_bytes());
        }

        let output = child
            .wait_with_output()
            .unwrap_or_else(|error| panic!("{command}: {error}"));
        CommandOutput {
            stdout: self.mask_namespace(&output.stdout),
            stderr: self.mask_namespace(&output.stderr),
            exit_code: output.status.code().unwrap_or(-1),
        }
    }

    fn mask_namespace(&self, output: &[u8]) -> String {
        String::from_utf8_lossy(output).replace(&self.namespace, "[NS]")
    }

    /// Runs a step. Returns how its output differs from the expected one, if it does.
    fn run_step(&self, step: &Step) -> Option<String> {
        let started_at = Instant::now();
        loop {
            let output = self.run(&step.command, &step.stdin);
            if step.accepts(&output) {
                return None;
            }
            if !step.is_retried || started_at.elapsed() >= TIMEOUT {
                return Some(step.describe_mismatch(&output));
            }

            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn which(program: &Path) -> PathBuf {
    if program.components().count() > 1 {
        return program.to_path_buf();
    }

    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join(program))
        .find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("no {} on the PATH", program.display()))
}

/// Runs a table with each kubectl, against a server of its own.
///
/// # Panics
/// If any output differs from the table; the message lists all differences.
#[track_caller]
pub fn run_table(name: &str) {
    let path = format!("{}/tables/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let table = Table::parse(&text);
    let server = Server::start(&table.server_flags);

    let mut failures = String::new();
    let mut count = 0;
    for kubectl in Kubectl::all() {
        for (number, case) in table.cases.iter().enumerate() {
            if !case.versions.contains(&kubectl.minor) {
                continue;
            }

            let case_env = CaseEnv::create(&server, &kubectl, number);
            count += 1;
            if let Some(mismatch) = case.steps.iter().find_map(|step| case_env.run_step(step)) {
                _ = writeln!(
                    failures,
                    "\n## {} (kubectl 1.{})\n{mismatch}",
                    case.title, kubectl.minor
                );
            }
        }
    }

    assert!(count > 0, "{path} has no row for this kubectl");
    assert!(failures.is_empty(), "{path}:\n{failures}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_read() {
        let Table { server_flags, cases } = Table::parse(concat!(
            "server: --a b\n",
            "\n",
            "## one\n",
            "source: s\n",
            "kubectl: 1.28-\n",
            "$ kubectl x\n",
            "| in\n",
            "  out\n",
            "! err\n",
            "? 1\n",
            "$~ second\n",
        ));

        assert_eq!(server_flags, ["--a", "b"]);
        assert_eq!(cases[0].title, "one");
        assert_eq!(cases[0].versions, 28..=u32::MAX);

        let [first, second] = &cases[0].steps[..] else {
            panic!("{cases:?}")
        };
        assert_eq!(first.stdin, "in\n");
        assert_eq!(first.exit_code, 1);
        assert_eq!(first.stdout, ["out"]);
        assert_eq!(first.stderr, ["err"]);
        assert!(second.is_retried);
        assert_eq!(second.command, "second");
    }

    #[test]
    fn wildcards_stand_for_parts_of_lines_and_for_lines() {
        let expected: Vec<String> = ["a[..]c", "...", "z"].map(str::to_string).into();

        assert!(matches(&expected, &["abc", "z"]));
        assert!(matches(&expected, &["ac", "q", "r", "z"]));
        assert!(!matches(&expected, &["ab", "z"]));
        assert!(!matches(&expected, &["abc", "z", "y"]));
    }
}
