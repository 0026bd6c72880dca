//! Escapes the characters with which untrusted text could control a terminal.

use std::borrow::Cow;
use std::io::{self, Write};

/// Escapes control characters, including line breaks and tabs. For text that must stay within one line.
pub fn printable(text: &str) -> Cow<'_, str> {
    escape(text, is_control, |c| c.escape_default().to_string())
}

/// Escapes all control characters except line feeds and tabs. The escapes are those of JSON, so JSON output
/// keeps its meaning.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escape(
        text,
        |c| is_control(c) && c != '\n' && c != '\t',
        |c| format!("\\u{:04x}", u32::from(c)),
    )
}

/// Standard output for commands.
pub fn stdout() -> Escaping<io::Stdout> {
    Escaping::new(io::stdout())
}

/// Standard error for commands.
pub fn stderr() -> Escaping<io::Stderr> {
    Escaping::new(io::stderr())
}

/// A writer that applies [`printable_lines`].
///
/// Each write must consist of whole characters, as those of `write!` do. Other bytes are replaced.
#[derive(Debug)]
pub struct Escaping<W> {
    inner: W,
}

impl<W: Write> Escaping<W> {
    pub fn new(inner: W) -> Self {
        Self { inner }
    }
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        self.inner.write_all(printable_lines(&text).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Includes Unicode's line separators, and the characters that change the text direction.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, needs_escape: fn(char) -> bool, notation: fn(char) -> String) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            escaped += &notation(c);
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNTRUSTED: &str = "a\n\tb\r\u{1b}[2J\u{7f}\u{9b}1m\u{202e}x";

    fn write_escaped(bytes: &[u8]) -> String {
        let mut output = Vec::new();
        Escaping::new(&mut output).write_all(bytes).unwrap();
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(printable("für den \"Chef\" \\ 名"), "für den \"Chef\" \\ 名");
        assert_eq!(printable(UNTRUSTED), r"a\n\tb\r\u{1b}[2J\u{7f}\u{9b}1m\u{202e}x");
    }

    #[test]
    fn the_writer_keeps_the_layout() {
        assert_eq!(
            write_escaped(UNTRUSTED.as_bytes()),
            "a\n\tb\\u000d\\u001b[2J\\u007f\\u009b1m\\u202ex"
        );
        assert_eq!(write_escaped(b"\x9b1m"), "\u{fffd}1m");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let value = serde_json::json!({ "text": UNTRUSTED, "after a backslash": "\\\u{9b}" });

        let output = write_escaped(format!("{value:#}").as_bytes());
        assert!(output.is_ascii(), "{output}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&output).unwrap(), value);
    }
}
