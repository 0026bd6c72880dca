//! The command that a user pastes on a new host, and the script that it downloads.

use svcnet_join::install::PATH;

use crate::protocol::JoinOffer;

const SCRIPT: &str = include_str!("join.sh");

/// The command that the shell runs in place of the script if curl fails, so that the pipeline fails too.
const ON_FAILURE: &str = "echo \"Not installed. After error 401 or 90, create a new token.\" >&2; exit 1";

/// What the script installs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Agent,
    Server,
}

impl Role {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Server => "server",
        }
    }

    fn script_path(self) -> &'static str {
        match self {
            Self::Agent => "script",
            Self::Server => "server/script",
        }
    }
}

/// Builds the join command.
///
/// The token reaches curl through a pipe from a built-in command, so it is in no process list. curl checks
/// the pinned key before it sends the request. `-k` turns off the other checks, which would need the CA and a
/// correct clock.
pub(crate) fn command(role: Role, offer: &JoinOffer, token: &str, node: Option<&str>) -> String {
    let mut line = format!(
        "(echo {} | curl -fsSk -K- -m60 --noproxy '*' --pinnedpubkey {} {} || echo {}) | sh -s --",
        quote(&format!("oauth2-bearer={token}")),
        quote(&format!("sha256//{}", offer.key_sha256)),
        quote(&format!("{}{PATH}{}", offer.url, role.script_path())),
        quote(ON_FAILURE),
    );

    for flag in &offer.flags {
        line += &format!(" {}", quote(flag));
    }
    if let Some(node) = node {
        line += &format!(" --node-name {}", quote(node));
    }
    line
}

/// Returns the script with its variables. It is a single compound command, which the shell parses completely
/// before it runs any part, so a truncated script does nothing.
pub(crate) fn script(variables: &[(&str, &str)]) -> String {
    let mut script = "{\n".to_string();
    for (name, value) in variables {
        script += &format!("{name}={}\n", quote(value));
    }
    script + SCRIPT + "}\n"
}

/// Quotes a word for a POSIX shell, unless it needs no quotes.
pub fn quote(word: &str) -> String {
    let is_plain = word
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"+,-./:=_".contains(&byte));
    if is_plain && !word.is_empty() {
        return word.to_string();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_words_stay_text() {
        for word in [
            "",
            "a b",
            "it's",
            "$(echo x)`echo y`",
            "https://[fd00::1]:6443",
            "~",
            "a\nb",
        ] {
            let script = format!("printf %s {}", quote(word));
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), word);
        }
    }

    fn is_valid_syntax(script: &str) -> bool {
        let output = Command::new("sh").args(["-n", "-c", script]).output().unwrap();
        output.status.success()
    }

    #[test]
    fn a_truncated_script_is_a_syntax_error() {
        let script = script(&[("JOIN_TOKEN", "it's secret")]);
        assert!(is_valid_syntax(&script));

        let ends = script.trim_end().match_indices('\n').map(|(index, _)| index + 1);
        for end in ends {
            let received = format!("{}{ON_FAILURE}\n", &script[..end]);
            assert!(!is_valid_syntax(&received), "{received}");
        }
    }
}
