//! Stores the last known objects of one kind, so that a node can boot without its server.
//!
//! Each line is an event: `+`, the object's key and the object as JSON, or `-` and the key. A list replaces
//! the file (written to another name, then renamed); single changes are appended. The file is compacted when
//! most of its lines are outdated.
//!
//! Lines that do not parse are ignored, such as the last one after a crash. The next list from the server
//! corrects the file, so it is never synced to disk.
//!
//! Only root may read it, because other users of the host may have no access to the API.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;
use svcnet_files::PRIVATE;

use crate::client::lenient;

/// Outdated lines that are allowed in addition to twice the number of objects.
const OUTDATED_LINES_MAX: usize = 2000;

#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    file: Option<File>,
    lines: usize,
    objects: usize,
}

impl Journal {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            file: None,
            lines: 0,
            objects: 0,
        }
    }

    /// Returns the last known objects, or `None` if there is no journal.
    pub(crate) fn replay<K: DeserializeOwned>(&mut self) -> io::Result<Option<Vec<K>>> {
        let Some(lines) = self.current_lines()? else {
            return Ok(None);
        };
        Ok(Some(
            lines
                .values()
                .filter_map(|json| lenient::from_str(json).ok())
                .collect(),
        ))
    }

    /// Replaces all objects.
    pub(crate) fn reset<'a, K: Serialize + 'a>(
        &mut self,
        objects: impl Iterator<Item = (String, &'a K)>,
    ) -> io::Result<()> {
        self.rewrite(objects.map(|(key, object)| Ok((key, serde_json::to_string(object)?))))
    }

    pub(crate) fn apply<K: Serialize>(&mut self, key: &str, object: &K) -> io::Result<()> {
        let line = format!("+{key} {}\n", serde_json::to_string(object)?);
        self.append(line.as_bytes())
    }

    pub(crate) fn delete(&mut self, key: &str) -> io::Result<()> {
        self.append(format!("-{key}\n").as_bytes())
    }

    fn append(&mut self, line: &[u8]) -> io::Result<()> {
        if self.lines > 2 * self.objects + OUTDATED_LINES_MAX
            && let Some(lines) = self.current_lines()?
        {
            self.rewrite(lines.into_iter().map(Ok))?;
        }
        if self.file.is_none() {
            self.file = Some(options().append(true).open(&self.path)?);
        }
        if let Some(file) = &mut self.file {
            file.write_all(line)?;
            self.lines += 1;
        }
        Ok(())
    }

    fn current_lines(&self) -> io::Result<Option<HashMap<String, String>>> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut living = HashMap::new();
        for line in BufReader::new(file).split(b'\n') {
            let line = line?;
            let Ok(line) = String::from_utf8(line) else {
                continue;
            };
            match line.split_at_checked(1) {
                Some(("+", rest)) => {
                    if let Some((key, json)) = rest.split_once(' ') {
                        living.insert(key.to_string(), json.to_string());
                    }
                }
                Some(("-", key)) => _ = living.remove(key),
                _ => {}
            }
        }
        Ok(Some(living))
    }

    /// Writes lines of key and JSON one by one, without a second copy of all objects in memory.
    fn rewrite(&mut self, lines: impl Iterator<Item = io::Result<(String, String)>>) -> io::Result<()> {
        let new = self.path.with_extension("new");
        let mut out = BufWriter::new(options().write(true).truncate(true).open(&new)?);
        let mut count = 0;
        for line in lines {
            let (key, json) = line?;
            writeln!(out, "+{key} {json}")?;
            count += 1;
        }
        out.into_inner().map_err(io::IntoInnerError::into_error)?;
        std::fs::rename(&new, &self.path)?;
        self.file = None;
        (self.lines, self.objects) = (count, count);
        Ok(())
    }
}

/// Options that create the file if it is missing.
fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).mode(PRIVATE);
    options
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn replayed(path: &Path) -> Option<Vec<u32>> {
        let mut known: Vec<u32> = Journal::new(path.to_path_buf()).replay().unwrap()?;
        known.sort_unstable();
        Some(known)
    }

    #[test]
    fn the_last_state_is_restored_without_a_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("services");
        assert_eq!(replayed(&path), None);
        let mut journal = Journal::new(path.clone());
        journal
            .reset([("a".into(), &1u32), ("b".into(), &2)].into_iter())
            .unwrap();
        journal.apply("c", &3u32).unwrap();
        journal.apply("a", &10u32).unwrap();
        journal.delete("b").unwrap();
        assert_eq!(replayed(&path), Some(vec![3, 10]));
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        file.write_all(b"+d {\"torn").unwrap();
        assert_eq!(replayed(&path), Some(vec![3, 10]));
    }

    #[test]
    fn outdated_lines_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("services");
        let mut journal = Journal::new(path.clone());
        journal.reset(std::iter::empty::<(String, &u32)>()).unwrap();
        for value in 0..3 * u32::try_from(OUTDATED_LINES_MAX).unwrap() {
            journal.apply("only", &value).unwrap();
        }
        let lines = std::fs::read_to_string(&path).unwrap().lines().count();
        assert!(lines <= OUTDATED_LINES_MAX + 2, "{lines} lines");
        assert_eq!(replayed(&path), Some(vec![3 * 2000 - 1]));
    }
}
