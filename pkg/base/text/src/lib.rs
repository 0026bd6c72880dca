//! Reads text files that users may have written: UTF-8 or UTF-16, with or without a byte-order mark, with any
//! line endings. [`config_file`] edits one of them. [`table()`] and [`terminal`] format output.

mod compat;
pub mod config_file;
mod table;
pub mod terminal;
pub mod yaml;

use std::io;
use std::path::Path;

pub use compat::*;
pub use table::table;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The file is not UTF-8. It may use a Windows code page.
    #[error("line {line} is not UTF-8 text (byte 0x{byte:02X}); save the file as UTF-8")]
    Encoding {
        line: usize,
        /// The first invalid byte.
        byte: u8,
    },
    #[error("the file is damaged UTF-16 text; save it as UTF-8")]
    Utf16,
    #[error("the file is UTF-32 text; save it as UTF-8")]
    Utf32,
    #[error("line {line} contains a NUL byte: not a text file")]
    Nul { line: usize },
}

/// Reads a text file, removes its byte-order mark and normalizes line endings to `\n`. Fails with
/// `InvalidData` and [`NotText`] if the file is not text.
pub fn read(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a text file and tolerates invalid bytes. For system files, whose comments may be in any code page.
pub fn read_lossy(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    Ok(decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned()))
}

pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = decode_keeping_line_endings(bytes)?;
    if text.contains('\r') {
        return Ok(text.replace("\r\n", "\n").replace('\r', "\n"));
    }
    Ok(text)
}

/// Decodes the text and keeps its line endings.
fn decode_keeping_line_endings(bytes: &[u8]) -> Result<String, NotText> {
    let text = match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => return Err(NotText::Utf32),
        [0xFF, 0xFE, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xFE, 0xFF, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        // Without a byte-order mark. The files start with an ASCII character.
        [1..=0x7F, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=0x7F, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        [0xEF, 0xBB, 0xBF, rest @ ..] => decode_utf8(rest)?,
        _ => decode_utf8(bytes)?,
    };

    if let Some(offset) = text.find('\0') {
        let line = line_number(&text.as_bytes()[..offset]);
        return Err(NotText::Nul { line });
    }
    Ok(text)
}

/// YAML and JSON treat these as letters. Text that was copied from web pages or word processors contains
/// them.
const UNUSUAL_SPACES: [char; 5] = ['\u{a0}', '\u{2007}', '\u{202f}', '\u{200b}', '\u{3000}'];

/// A hint for errors of parsers: the first line with a character that looks like a space.
pub fn unusual_space_hint(text: &str) -> Option<String> {
    let (offset, found) = text.char_indices().find(|(_, c)| UNUSUAL_SPACES.contains(c))?;
    let line = line_number(&text.as_bytes()[..offset]);

    Some(format!(
        "line {line} contains an unusual space character (U+{:04X}), probably from copied text: replace it \
            with a normal space",
        u32::from(found)
    ))
}

fn decode_utf8(bytes: &[u8]) -> Result<String, NotText> {
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let offset = error.valid_up_to();
        NotText::Encoding {
            line: line_number(&bytes[..offset]),
            byte: bytes.get(offset).copied().unwrap_or_default(),
        }
    })?;
    Ok(text.to_string())
}

fn line_number(before: &[u8]) -> usize {
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, NotText> {
    let (units, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = units.iter().copied().map(unit).collect();
    match String::from_utf16(&units) {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(NotText::Utf16),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_give_the_same_text() {
        let text = "name: Zoë\nkey: 1\n";
        let with_bom = format!("\u{feff}{text}");

        for bytes in [
            text.as_bytes().to_vec(),
            with_bom.clone().into_bytes(),
            text.replace('\n', "\r\n").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            utf16(&with_bom, u16::to_le_bytes),
            utf16(&with_bom, u16::to_be_bytes),
            utf16(text, u16::to_le_bytes),
            utf16(text, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }

        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn errors_name_the_line() {
        let latin1 = b"a: 1\nname: Zo\xEB\n";
        assert_eq!(decode(latin1), Err(NotText::Encoding { line: 2, byte: 0xEB }));
        assert_eq!(decode(b"ab\ncd\0"), Err(NotText::Nul { line: 2 }));
        assert_eq!(decode(b"\xFF\xFEa\0b"), Err(NotText::Utf16));
        assert_eq!(decode(b"\xFF\xFE\0\0a\0\0\0"), Err(NotText::Utf32));
    }

    #[test]
    fn special_blanks_are_found() {
        assert_eq!(
            unusual_space_hint("a: 1\nb:\u{a0}2\n").as_deref(),
            Some(
                "line 2 contains an unusual space character (U+00A0), probably from copied text: \
                 replace it with a normal space"
            )
        );
        assert_eq!(unusual_space_hint("a: 1\n"), None);
    }

    #[test]
    fn reading_a_binary_file_fails() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"\xE9").unwrap();

        let error = read(file.path()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert_eq!(
            error.to_string(),
            "line 1 is not UTF-8 text (byte 0xE9); save the file as UTF-8"
        );
        assert_eq!(read_lossy(file.path()).unwrap(), "\u{fffd}");
    }
}
