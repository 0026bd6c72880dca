//! The lines of a journal.
//!
//! `#COUNT` is the number of objects that were synced before the file was renamed. Each further line is
//! an event: `+`, the object's key, a space and the object as JSON, or `-` and the key. Earlier releases
//! neither write nor read the first line.
//!
//! A crash may leave the last line incomplete, which is ignored. Any other damage hides a change, and makes
//! the whole journal unusable.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write};
use std::path::Path;

use serde::de::{DeserializeOwned, IgnoredAny};

use crate::client::lenient;

pub(super) fn apply_line(key: &str, json: &str) -> String {
    format!("+{key} {json}\n")
}

pub(super) fn delete_line(key: &str) -> String {
    format!("-{key}\n")
}

/// Writes pairs of key and JSON one by one, without a second copy of all objects in memory.
pub(super) fn write(
    out: &mut dyn Write,
    objects: &mut dyn ExactSizeIterator<Item = io::Result<(String, String)>>,
) -> io::Result<()> {
    writeln!(out, "#{}", objects.len())?;
    for object in objects {
        let (key, json) = object?;
        out.write_all(apply_line(&key, &json).as_bytes())?;
    }
    Ok(())
}

/// Returns the last known objects, or `None` if there is no journal.
pub(crate) fn replay<K: DeserializeOwned>(path: &Path) -> io::Result<Option<Vec<K>>> {
    let Some(objects) = read(path)? else {
        return Ok(None);
    };
    let decoded: Result<Vec<K>, _> = objects
        .into_values()
        .map(|json| lenient::from_str(&json))
        .collect();
    Ok(Some(decoded?))
}

/// Returns the JSON of each object by its key, or `None` if there is no journal.
pub(super) fn read(path: &Path) -> io::Result<Option<BTreeMap<String, String>>> {
    let mut reader = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => BufReader::new(file?),
    };

    let mut objects = BTreeMap::new();
    let mut lines_expected = 0;
    let mut lines = 0;
    let mut buffer = Vec::new();
    loop {
        buffer.clear();
        reader.read_until(b'\n', &mut buffer)?;
        let Some(line) = buffer.strip_suffix(b"\n") else {
            break;
        };

        lines += 1;
        match Line::parse(line) {
            Some(Line::Count(count)) if lines == 1 => lines_expected = count.saturating_add(1),
            Some(Line::Applied(key, json)) => {
                objects.insert(key.to_string(), json.to_string());
            }
            Some(Line::Deleted(key)) => {
                objects.remove(key);
            }
            _ => return Err(damaged(lines)),
        }
    }

    // The first line is always synced, so a crash cannot explain an incomplete one.
    if lines < lines_expected || (lines == 0 && !buffer.is_empty()) {
        return Err(damaged(lines + 1));
    }
    Ok(Some(objects))
}

enum Line<'a> {
    Count(u64),
    Applied(&'a str, &'a str),
    Deleted(&'a str),
}

impl<'a> Line<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        // After a power failure, blocks that were not written read as zeros.
        if line.contains(&0) {
            return None;
        }

        match str::from_utf8(line).ok()?.split_at_checked(1)? {
            ("#", count) => count.parse().ok().map(Self::Count),
            ("-", key) => Some(Self::Deleted(key)),
            ("+", rest) => {
                let (key, json) = rest.split_once(' ')?;
                serde_json::from_str::<IgnoredAny>(json).ok()?;
                Some(Self::Applied(key, json))
            }
            _ => None,
        }
    }
}

fn damaged(line: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is damaged"))
}
