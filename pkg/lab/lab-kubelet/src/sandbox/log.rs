//! The log of a container, in the format of the CRI: `TIME stdout|stderr F|P TEXT`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

/// The default `containerLogMaxSize` of a kubelet.
const SIZE_MAX: u64 = 10 << 20;
/// Longer lines continue in another entry, as with containerd.
const LINE_MAX: usize = 16 << 10;

/// See [`crate::container::ContainerSpec::log`].
pub(crate) fn rotated(log: &Path) -> PathBuf {
    let mut name = log.as_os_str().to_os_string();
    name.push(".1");
    name.into()
}

/// Appends entries to a file, and rotates it when it is full.
#[derive(Debug)]
pub struct Log {
    path: PathBuf,
    file: File,
    size: u64,
}

impl Log {
    pub fn open(path: &Path) -> io::Result<Self> {
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self {
            path: path.to_path_buf(),
            size: file.metadata()?.len(),
            file,
        })
    }

    pub fn append(&mut self, entries: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + entries.len() as u64 > SIZE_MAX {
            fs::rename(&self.path, rotated(&self.path))?;
            *self = Self::open(&self.path)?;
        }

        self.file.write_all(entries)?;
        self.size += entries.len() as u64;
        Ok(())
    }
}

/// Splits the bytes of one stream into entries.
#[derive(Debug)]
pub struct Entries {
    stream: &'static str,
    /// The current incomplete line.
    line: Vec<u8>,
}

impl Entries {
    pub fn of(stream: &'static str) -> Self {
        Self {
            stream,
            line: Vec::new(),
        }
    }

    pub fn add(&mut self, mut bytes: &[u8], now: Timestamp) -> Vec<u8> {
        let mut entries = Vec::new();
        while !bytes.is_empty() {
            let capacity = LINE_MAX - self.line.len();
            let chunk = &bytes[..bytes.len().min(capacity)];

            if let Some(end) = chunk.iter().position(|byte| *byte == b'\n') {
                self.line.extend_from_slice(&chunk[..end]);
                bytes = &bytes[end + 1..];
                self.write(&mut entries, now, 'F');
            } else {
                self.line.extend_from_slice(chunk);
                bytes = &bytes[chunk.len()..];
                if self.line.len() == LINE_MAX {
                    self.write(&mut entries, now, 'P');
                }
            }
        }

        entries
    }

    /// The last line, if no newline follows it.
    pub fn finish(&mut self, now: Timestamp) -> Vec<u8> {
        let mut entries = Vec::new();
        if !self.line.is_empty() {
            self.write(&mut entries, now, 'F');
        }
        entries
    }

    fn write(&mut self, entries: &mut Vec<u8>, now: Timestamp, tag: char) {
        entries.extend_from_slice(format!("{now:.9} {} {tag} ", self.stream).as_bytes());
        entries.append(&mut self.line);
        entries.push(b'\n');
        // Most lines are short, so release the memory of a long one.
        self.line = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-12-24T21:00:00.5Z".parse().unwrap()
    }

    fn text(entries: Vec<u8>) -> String {
        String::from_utf8(entries).unwrap()
    }

    #[test]
    fn lines_are_entries_with_time_and_stream() {
        let mut entries = Entries::of("stdout");
        let first = text(entries.add(b"one\n\ntw", now()));
        assert_eq!(
            first,
            "2026-12-24T21:00:00.500000000Z stdout F one\n2026-12-24T21:00:00.500000000Z stdout F \n"
        );
        assert_eq!(
            text(entries.add(b"o\n", now())),
            "2026-12-24T21:00:00.500000000Z stdout F two\n"
        );
        assert_eq!(entries.finish(now()), b"");
    }

    #[test]
    fn the_last_line_needs_no_newline() {
        let mut entries = Entries::of("stderr");
        assert_eq!(entries.add(b"end", now()), b"");
        assert!(text(entries.finish(now())).ends_with(" stderr F end\n"));
    }

    #[test]
    fn long_lines_are_cut() {
        let mut entries = Entries::of("stdout");
        let long = [vec![b'x'; LINE_MAX + 1], b"\n".to_vec()].concat();

        let written = text(entries.add(&long, now()));

        let tags: Vec<&str> = written
            .lines()
            .filter_map(|line| line.split(' ').nth(2))
            .collect();
        assert_eq!(tags, ["P", "F"]);
        assert_eq!(written.matches('x').count(), LINE_MAX + 1);
    }

    fn file_size(path: &Path) -> u64 {
        fs::metadata(path).unwrap().len()
    }

    #[test]
    fn a_full_log_is_rotated_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pod/0.log");
        let mut log = Log::open(&path).unwrap();
        let part = vec![b'x'; 4 << 20];

        for _ in 0..6 {
            log.append(&part).unwrap();
        }

        assert_eq!(file_size(&path), 8 << 20);
        assert_eq!(file_size(&rotated(&path)), 8 << 20);
        assert_eq!(fs::read_dir(dir.path().join("pod")).unwrap().count(), 2);
    }
}
