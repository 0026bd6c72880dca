//! Edits `/etc/svcnet/config.yaml`: replaces or removes single settings and keeps every other line as it is,
//! with its comments and line ends.
//!
//! A setting begins with its key at the start of a line. Its value continues on the following lines that are
//! indented, are items of a list, or close a bracket. An edit that would change another setting fails
//! instead.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::Path;

use serde_json::Value;
use svcnet_files::PRIVATE;

use crate::yaml;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    #[error("the file is not a list of settings in YAML")]
    NotSettings,
    #[error("its lines cannot be distinguished from those of other keys")]
    Structure,
}

/// Writes settings to the file, which becomes private. Creates it if it is missing.
pub fn set(path: &Path, settings: &[(String, String)]) -> io::Result<()> {
    let before = match read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };

    let mut text = before.clone();
    for (key, value) in settings {
        text = with_setting(&text, key, value)
            .map_err(|error| invalid(format!("{key}: {error}; edit the file by hand")))?;
    }

    if text == before {
        return Ok(());
    }
    svcnet_files::rewrite(path, text.as_bytes(), Some(PRIVATE))
}

/// Removes a setting. The file keeps its mode.
pub fn remove(path: &Path, key: &str) -> io::Result<()> {
    let before = read(path)?;
    let text = without_setting(&before, key).map_err(invalid)?;
    svcnet_files::rewrite(path, text.as_bytes(), None)
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn read(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let text = crate::decode_keeping_line_endings(&bytes).map_err(invalid)?;
    // Lines may end with `\r` alone, as on classic Mac OS.
    Ok(if text.contains('\n') {
        text
    } else {
        text.replace('\r', "\n")
    })
}

/// The text with `key` set to `value`, in place of the setting that it had or at the end.
fn with_setting(text: &str, key: &str, value: &str) -> Result<String, EditError> {
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    let has_crlf = lines.first().is_some_and(|line| line.ends_with("\r\n"));
    let end = if has_crlf { "\r\n" } else { "\n" };
    let setting = format!("{key}: {}{end}", quote(value));

    let terminated;
    match setting_lines(&lines, key) {
        Some(range) => {
            lines.splice(range, [setting.as_str()]);
        }
        None => {
            if let Some(last) = lines.last_mut()
                && !last.ends_with('\n')
            {
                terminated = format!("{last}{end}");
                *last = &terminated;
            }
            lines.push(&setting);
        }
    }

    let mut expected = parse_settings(text)?;
    expected.insert(key.to_string(), Value::from(value));
    verify_edit(lines.concat(), &expected)
}

/// The text without the setting.
fn without_setting(text: &str, key: &str) -> Result<String, EditError> {
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    if let Some(range) = setting_lines(&lines, key) {
        lines.drain(range);
    }

    let mut expected = parse_settings(text)?;
    expected.remove(key);
    verify_edit(lines.concat(), &expected)
}

/// Returns the edited text if it has exactly the expected settings.
fn verify_edit(text: String, expected: &BTreeMap<String, Value>) -> Result<String, EditError> {
    match parse_settings(&text) {
        Ok(actual) if actual == *expected => Ok(text),
        _ => Err(EditError::Structure),
    }
}

fn parse_settings(text: &str) -> Result<BTreeMap<String, Value>, EditError> {
    let read: Result<Option<BTreeMap<String, Value>>, _> =
        serde_saphyr::from_str_with_options(&yaml::normalize(&text.replace("\r\n", "\n")), yaml::options());
    Ok(read.map_err(|_| EditError::NotSettings)?.unwrap_or_default())
}

/// A JSON string is a YAML string, except for control characters that JSON allows unescaped.
fn quote(value: &str) -> String {
    let mut quoted = String::new();
    for c in Value::from(value).to_string().chars() {
        match c {
            '\u{7f}'..='\u{9f}' => quoted += &format!("\\u{:04x}", u32::from(c)),
            _ => quoted.push(c),
        }
    }
    quoted
}

/// The lines of a setting. Blank lines and comments belong to it if its value continues below them.
fn setting_lines(lines: &[&str], key: &str) -> Option<Range<usize>> {
    let first = lines.iter().position(|line| is_key(line, key))?;
    let mut end = first + 1;
    for (index, line) in lines.iter().enumerate().skip(end) {
        let text = line.trim();
        let is_adjacent = index == end;
        let is_separate_comment = text.starts_with('#') && !(is_adjacent && is_indented(line));
        if text.is_empty() || is_separate_comment {
            continue;
        }

        let closes_bracket = text.starts_with([']', '}']);
        let is_list_item = text == "-" || text.starts_with("- ");
        if !is_indented(line) && !closes_bracket && !is_list_item {
            break;
        }
        end = index + 1;
    }

    Some(first..end)
}

fn is_indented(line: &str) -> bool {
    line.starts_with([' ', '\t'])
}

fn is_key(line: &str, key: &str) -> bool {
    let Some((name, value)) = line.split_once(':') else {
        return false;
    };
    let is_separated = value.is_empty() || value.starts_with(char::is_whitespace);
    name.trim_end().trim_matches(['"', '\'']) == key && is_separated
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const FILE: &str = "\
# of this box
node-name: box # in the cellar
disable:
- dns
  # and
- proxy

\"cluster-cidr\" : [10.1.0.0/16,
  fd00::/56
]
# the end
server: https://a:6443
";

    #[test]
    fn one_setting_changes_and_the_rest_stays() {
        let text = with_setting(FILE, "disable", "dns").unwrap();
        assert_eq!(
            text,
            FILE.replace("disable:\n- dns\n  # and\n- proxy\n", "disable: \"dns\"\n")
        );

        let text = with_setting(FILE, "cluster-cidr", "10.2.0.0/16").unwrap();
        let old = "\"cluster-cidr\" : [10.1.0.0/16,\n  fd00::/56\n]\n";
        assert_eq!(text, FILE.replace(old, "cluster-cidr: \"10.2.0.0/16\"\n"));

        assert_eq!(
            without_setting(FILE, "cluster-cidr").unwrap(),
            FILE.replace(old, "")
        );
        assert_eq!(
            with_setting(FILE, "mtu", "1400").unwrap(),
            format!("{FILE}mtu: \"1400\"\n")
        );

        assert_eq!(without_setting(FILE, "mtu").unwrap(), FILE);
        assert_eq!(
            with_setting("", "token", "a\"b\\c: #").unwrap(),
            "token: \"a\\\"b\\\\c: #\"\n"
        );
        assert_eq!(without_setting("token: x", "token").unwrap(), "");
    }

    /// A file with `middle` between two settings, whose lines end with `end`.
    fn file_with(middle: &str, end: &str) -> String {
        let text = format!("# Ours\nserver: a\n\n# Wiki\n{middle}\n# Next\ntoken-file: b");
        text.replace('\n', end)
    }

    #[test]
    fn values_continue_as_yaml_has_it() {
        // Each is the value of `token`, between two other settings.
        for value in [
            " x",
            "\tx # secret",
            " \"x y\" # secret",
            " 'x'",
            " >-\n  K10ab::\n  c",
            " |\n  a\n\n  # no comment\n  b",
            " |\n\n  a",
            " \"a\n  b\"",
            " a\n  b",
            "\n  x",
            "\n- a\n# of the list\n- b",
            "\n  - a\n\n  - b",
            " [a,\n  b\n]",
            "",
        ] {
            for key in ["token", "\"token\"", "'token'", "token "] {
                for end in ["\n", "\r\n"] {
                    let text = file_with(&format!("{key}:{value}\n"), end);
                    assert_eq!(
                        without_setting(&text, "token"),
                        Ok(file_with("", end)),
                        "{text:?}"
                    );
                    assert_eq!(
                        with_setting(&text, "token", "new"),
                        Ok(file_with("token: \"new\"\n", end)),
                        "{text:?}"
                    );

                    let added = format!("{text}{end}mtu: \"1400\"{end}");
                    assert_eq!(with_setting(&text, "mtu", "1400"), Ok(added), "{text:?}");
                }
            }
        }
    }

    #[test]
    fn an_edit_that_would_change_another_setting_fails() {
        for text in [
            "{token: x, server: y}\n",
            "token: &t x\nserver: *t\n",
            "? token\n: x\n",
        ] {
            assert_eq!(
                without_setting(text, "token"),
                Err(EditError::Structure),
                "{text}"
            );
        }

        assert_eq!(
            with_setting("{server: y}\n", "token", "x"),
            Err(EditError::Structure)
        );
        assert_eq!(without_setting("- token\n", "token"), Err(EditError::NotSettings));
    }

    #[test]
    fn what_is_written_reads_as_the_same_value() {
        for value in [
            "",
            "yes",
            "0x10",
            "~",
            " a ",
            "a\n- b",
            "\u{85}ü\u{7f}",
            "{a: b}",
            "!!int 3",
        ] {
            let text = with_setting(FILE, "server", value).unwrap();
            let read = parse_settings(&text).unwrap();
            assert_eq!(read["server"], Value::from(value), "{text}");
            assert_eq!(read["node-name"], "box");
        }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn files_keep_their_mode_and_symbolic_links_to_them() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("real.yaml");
        let link = dir.path().join("config.yaml");
        fs::write(&file, b"\xEF\xBB\xBFtoken: x\r\ndisable: dns\r\n").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();

        remove(&link, "token").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "disable: dns\r\n");
        assert_eq!(mode(&file), 0o640);

        let settings = [("token".to_string(), "y".to_string())];
        set(&link, &settings).unwrap();
        assert_eq!(
            fs::read_to_string(&file).unwrap(),
            "disable: dns\r\ntoken: \"y\"\r\n"
        );
        assert_eq!(mode(&file), 0o600, "the token is a secret");
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());

        let new = dir.path().join("etc/svcnet/config.yaml");
        set(&new, &settings).unwrap();
        assert_eq!(fs::read_to_string(&new).unwrap(), "token: \"y\"\n");

        fs::write(&new, "{server: x}\n").unwrap();
        assert_eq!(
            set(&new, &settings).unwrap_err().to_string(),
            "token: its lines cannot be distinguished from those of other keys; edit the file by hand"
        );
    }

    #[test]
    fn a_long_number_does_not_prevent_edits() {
        let text = "token: 100000000000000000000\n";
        assert!(with_setting(text, "disable", "dns").unwrap().starts_with(text));
    }
}
