//! The text of a key file, and the steps of a rotation. No I/O.
//!
//! ```text
//! key2 BASE64              encrypts
//! key3 BASE64 # next       encrypts once all servers of an etcd can use it
//! key1 BASE64              objects may still need it
//! # retired: key0 BASE64   only older snapshots need it
//! ```
//!
//! All of them decrypt. The states are comments, which earlier releases ignore, but preserve in etcd, in
//! their data directories and in their backups.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::aead::KEY_LEN;

const NEXT: &str = "next";
const RETIRED: &str = "retired:";
const HEADER: &str = "\
# Encryption keys of the Secrets in this store, one per line: NAME BASE64. Keep a copy with each backup of \
the data.
# The first key encrypts, all keys decrypt. To rotate keys, insert a new first line, with a key from
#   echo \"NAME $(head -c 32 /dev/urandom | base64)\"
# and restart the server: it encrypts everything again with the first key. Then delete the old key's line.
";
const RETIRED_HEADER: &str = "# Keep the following comments: older snapshots need these keys.\n";

#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    #[error("cannot use the key file {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the key file {path} is readable by other users (mode {mode:04o}); run: chmod 600 {path}")]
    Open { path: PathBuf, mode: u32 },
    #[error("line {line} of the key file {path} is not `NAME BASE64` with 32 bytes in base64")]
    Line {
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
    },
    #[error("the key file {path} contains no key; restore it from a backup")]
    Empty { path: PathBuf },
    #[error("cannot generate a key: the random number generator failed")]
    Random,
}

impl KeyringError {
    pub(crate) fn io(path: &Path, source: std::io::Error) -> Self {
        Self::Io {
            path: path.to_path_buf(),
            source,
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
struct Line {
    name: String,
    key: [u8; KEY_LEN],
}

/// The encryption keys of a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyFile {
    current: Line,
    next: Option<Line>,
    previous: Vec<Line>,
    retired: Vec<Line>,
    /// Keys that the user has commented out. They are never used, but may be the only copies.
    disabled: Vec<Line>,
}

impl fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyFile")
            .field("current", &self.current.name)
            .finish_non_exhaustive()
    }
}

impl KeyFile {
    /// A file with one random key.
    pub fn generate() -> Result<Self, KeyringError> {
        Ok(Self {
            current: Line::generate(1)?,
            next: None,
            previous: Vec::new(),
            retired: Vec::new(),
            disabled: Vec::new(),
        })
    }

    /// `path` is for error messages.
    pub fn parse(path: &Path, text: &str) -> Result<Self, KeyringError> {
        let mut current = None;
        let mut next = None;
        let mut previous = Vec::new();
        let mut retired = Vec::new();
        let mut disabled = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let mut parts = line.split('#').map(str::trim);
            let content = parts.next().unwrap_or_default();
            let comment = parts.next().unwrap_or_default();
            if content.is_empty() {
                match comment.strip_prefix(RETIRED).and_then(Line::parse) {
                    Some(line) => retired.push(line),
                    None => disabled.extend(Line::parse(comment)),
                }
                continue;
            }

            let line = Line::parse(content).ok_or_else(|| KeyringError::Line {
                path: path.to_path_buf(),
                line: index + 1,
            })?;
            if current.is_none() {
                current = Some(line);
            } else if comment == NEXT && next.is_none() {
                next = Some(line);
            } else {
                previous.push(line);
            }
        }

        Ok(Self {
            current: current.ok_or_else(|| KeyringError::Empty { path: path.into() })?,
            next,
            previous,
            retired,
            disabled,
        })
    }

    pub fn text(&self) -> String {
        let mut text = format!("{HEADER}{}\n", self.current.text());
        text.extend(self.next.iter().map(|line| format!("{} # {NEXT}\n", line.text())));
        text.extend(self.previous.iter().map(|line| format!("{}\n", line.text())));
        text.extend(self.disabled.iter().map(|line| format!("# {}\n", line.text())));
        text + &retired_text(&self.retired)
    }

    /// The comments to append, so that no key is lost when the user deletes all but the first.
    pub(crate) fn missing_retired_text(&self) -> String {
        let others = self.next.iter().chain(&self.previous);
        let missing: Vec<_> = others
            .filter(|line| !line.is_in(&self.retired))
            .cloned()
            .collect();
        retired_text(&missing)
    }

    /// All keys, starting with the one that encrypts.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8; KEY_LEN]> {
        self.lines().map(|line| &line.key)
    }

    /// Adds the keys that only a server's own file has. Returns whether the cluster uses, or is going to
    /// use, the first key of that file.
    ///
    /// Only a key that the cluster has never had, placed above its current key, starts a rotation. No file
    /// from the past looks like that.
    pub fn merge(&mut self, local: &Self) -> bool {
        if !local.current.is_in(self.lines()) && self.current.is_in(local.lines()) {
            self.set_next(local.current.clone());
        }

        // Restored objects may need these.
        for line in local.lines() {
            if !line.is_in(self.lines()) {
                self.previous.push(line.clone());
            }
        }
        local.current.key == self.current.key || local.current.is_in(&self.next)
    }

    /// Starts a rotation to a random key.
    pub fn generate_next(&mut self) -> Result<(), KeyringError> {
        let line = Line::generate(self.lines().count() + 1)?;
        self.set_next(line);
        Ok(())
    }

    /// Makes the next key, if there is one, the one that encrypts.
    pub fn promote_next(&mut self) {
        if let Some(next) = self.next.take() {
            self.previous.push(std::mem::replace(&mut self.current, next));
        }
    }

    /// Records that all objects are encrypted with the current key.
    pub fn retire_previous(&mut self) {
        for line in self.previous.drain(..) {
            if !line.is_in(&self.retired) {
                self.retired.push(line);
            }
        }
    }

    pub fn is_rotating(&self) -> bool {
        self.next.is_some() || !self.previous.is_empty()
    }

    pub fn has_several_keys(&self) -> bool {
        self.lines().count() > 1
    }

    fn set_next(&mut self, line: Line) {
        self.previous.extend(self.next.replace(line));
    }

    fn lines(&self) -> impl Iterator<Item = &Line> {
        std::iter::once(&self.current)
            .chain(&self.next)
            .chain(&self.previous)
            .chain(&self.retired)
    }
}

impl Line {
    fn generate(number: usize) -> Result<Self, KeyringError> {
        let mut key = [0; KEY_LEN];
        SystemRandom::new()
            .fill(&mut key)
            .map_err(|_| KeyringError::Random)?;
        let name = format!("key{number}");
        Ok(Self { name, key })
    }

    fn parse(text: &str) -> Option<Self> {
        let (name, encoded) = text.trim().split_once(char::is_whitespace)?;
        Some(Self {
            name: name.to_string(),
            key: STANDARD.decode(encoded.trim()).ok()?.try_into().ok()?,
        })
    }

    fn text(&self) -> String {
        format!("{} {}", self.name, STANDARD.encode(self.key))
    }

    /// Names are only for users, and are not compared.
    fn is_in<'a>(&self, lines: impl IntoIterator<Item = &'a Self>) -> bool {
        lines.into_iter().any(|line| line.key == self.key)
    }
}

fn retired_text(lines: &[Line]) -> String {
    if lines.is_empty() {
        return String::new();
    }

    let mut text = RETIRED_HEADER.to_string();
    text.extend(lines.iter().map(|line| format!("# {RETIRED} {}\n", line.text())));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is the number of a key. `+` marks the next key, and `-` a retired one.
    fn file(words: &str) -> KeyFile {
        let mut text = String::new();
        for word in words.split(' ') {
            let number: u8 = word.trim_start_matches(['+', '-']).parse().unwrap();
            let line = format!("k{number} {}", STANDARD.encode([number; KEY_LEN]));
            text += &match &word[..1] {
                "+" => format!("{line} # next\n"),
                "-" => format!("# retired: {line}\n"),
                _ => format!("{line}\n"),
            };
        }
        KeyFile::parse(Path::new("keys"), &text).unwrap()
    }

    #[test]
    fn only_a_new_key_above_the_current_one_is_an_edit() {
        for (case, cluster, local, expected, is_used) in [
            ("unchanged", "1", "1", "1", true),
            ("an edit", "1", "2 1", "1 +2", true),
            ("an edit, read again", "1 +2", "2 1", "1 +2", true),
            ("a second edit", "1 +2", "3 1 +2", "1 +3 2", true),
            ("a key deleted too early", "2 1", "2", "2 1", true),
            ("an appended key", "1", "1 2", "1 2", true),
            ("an old file", "2 -1", "1", "2 -1", false),
            ("an old edit", "3 -1 -2", "2 1", "3 -1 -2", false),
            ("a retired key on top", "2 -1", "1 2", "2 -1", false),
            ("a forgotten key", "2", "1", "2 1", false),
            ("the other side of a split", "3 -1", "2 -1", "3 2 -1", false),
            ("a cluster from before a rotation", "1", "2 -1", "1 +2", true),
        ] {
            let mut merged = file(cluster);
            assert_eq!(merged.merge(&file(local)), is_used, "{case}");
            assert_eq!(merged.text(), file(expected).text(), "{case}");
        }
    }

    #[test]
    fn a_rotation_loses_no_key() {
        let mut keys = file("2 +3 1 -1");
        assert_eq!(KeyFile::parse(Path::new("keys"), &keys.text()).unwrap(), keys);

        keys.promote_next();
        assert_eq!(keys, file("3 1 2 -1"));
        keys.retire_previous();
        assert_eq!(keys, file("3 -1 -2"));
        assert!(!keys.is_rotating());
    }

    #[test]
    fn a_key_in_another_comment_is_kept_but_not_used() {
        let text = format!(
            "{}# retired: last year\n# {}\n",
            file("1").text(),
            file("2").current.text()
        );
        let keys = KeyFile::parse(Path::new("keys"), &text).unwrap();
        assert!(keys.keys().eq([&[1_u8; KEY_LEN]]));
        assert_eq!(keys.text(), text.replace("# retired: last year\n", ""));
    }
}
