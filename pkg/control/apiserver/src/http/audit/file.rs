//! The audit log's file, and its rotation.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::config::AuditConfig;

/// An audit log with rotation. While the file cannot be written, requests continue unaudited. The server logs
/// the first failure, and the number of lost lines once writing works again.
#[derive(Debug)]
pub(super) struct LogFile {
    config: AuditConfig,
    open: Option<OpenFile>,
    lost: usize,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    size: u64,
}

impl LogFile {
    pub(super) fn open(config: AuditConfig) -> io::Result<Self> {
        if let Some(dir) = config.path.parent()
            && !dir.as_os_str().is_empty()
        {
            fs::create_dir_all(dir)?;
        }
        let open = Some(open(&config.path)?);
        Ok(Self {
            config,
            open,
            lost: 0,
        })
    }

    /// Appends whole lines.
    pub(super) fn append(&mut self, lines: &str) {
        if lines.is_empty() {
            return;
        }

        let count = lines.bytes().filter(|b| *b == b'\n').count();
        match self.try_append(lines) {
            Ok(()) if self.lost > 0 => {
                tracing::info!(
                    path = %self.config.path.display(), lost = self.lost,
                    "the audit log is writable again"
                );
                self.lost = 0;
            }
            Ok(()) => {}

            Err(error) => {
                if self.lost == 0 {
                    tracing::error!(
                        path = %self.config.path.display(), reason = %error,
                        "cannot write the audit log; requests continue unaudited"
                    );
                }
                self.open = None;
                self.lost += count;
                metrics::counter!("svcnet_apiserver_audit_lines_lost_total").increment(count as u64);
            }
        }
    }

    fn try_append(&mut self, lines: &str) -> io::Result<()> {
        let length = lines.len() as u64;
        if self
            .open
            .as_ref()
            .is_some_and(|open| open.size > 0 && open.size + length > self.config.bytes_max)
        {
            self.open = None;
            self.rotate()?;
        }

        if self.open.is_none() {
            self.open = Some(open(&self.config.path)?);
        }
        if let Some(OpenFile { file, size }) = &mut self.open {
            file.write_all(lines.as_bytes())?;
            *size += length;
        }
        Ok(())
    }

    /// Renames the file to `.1`, `.1` to `.2` and so on, and drops the oldest.
    fn rotate(&self) -> io::Result<()> {
        let path = &self.config.path;
        for number in (1..self.config.backups_max).rev() {
            match fs::rename(backup(path, number), backup(path, number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }

        let result = if self.config.backups_max == 0 {
            fs::remove_file(path)
        } else {
            fs::rename(path, backup(path, 1))
        };
        match result {
            // An external tool may have rotated it already.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

fn backup(path: &Path, number: usize) -> PathBuf {
    let mut name = path.as_os_str().to_os_string();
    name.push(format!(".{number}"));
    name.into()
}

/// Opens the file with owner-only permissions, as it reveals who changed what.
fn open(path: &Path) -> io::Result<OpenFile> {
    let file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    let size = file.metadata()?.len();
    Ok(OpenFile { file, size })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(dir: &Path, backups_max: usize) -> LogFile {
        let config = AuditConfig {
            path: dir.join("deep/audit.log"),
            bytes_max: 30,
            backups_max,
        };
        LogFile::open(config).unwrap()
    }

    fn read(dir: &Path, name: &str) -> Option<String> {
        fs::read_to_string(dir.join("deep").join(name)).ok()
    }

    #[test]
    fn files_are_rotated_and_the_oldest_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log(dir.path(), 2);
        for number in 0..10 {
            log.append(&format!("line {number} of ten\n"));
        }

        assert_eq!(
            read(dir.path(), "audit.log").unwrap(),
            "line 8 of ten\nline 9 of ten\n"
        );
        assert_eq!(
            read(dir.path(), "audit.log.1").unwrap(),
            "line 6 of ten\nline 7 of ten\n"
        );
        assert_eq!(
            read(dir.path(), "audit.log.2").unwrap(),
            "line 4 of ten\nline 5 of ten\n"
        );
        assert_eq!(read(dir.path(), "audit.log.3"), None);
    }

    #[test]
    fn a_restart_appends_to_the_same_file() {
        let dir = tempfile::tempdir().unwrap();
        log(dir.path(), 0).append("one\n");

        let mut reopened = log(dir.path(), 0);
        reopened.append("two\n");
        assert_eq!(read(dir.path(), "audit.log").unwrap(), "one\ntwo\n");

        reopened.append(&"x".repeat(40));
        assert_eq!(read(dir.path(), "audit.log").unwrap().len(), 40);
        assert_eq!(read(dir.path(), "audit.log.1"), None);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a temporary directory")]
    fn lines_that_cannot_be_written_are_counted_and_block_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = log(dir.path(), 1);
        fs::remove_dir_all(dir.path().join("deep")).unwrap();

        log.append(&"x\n".repeat(20));
        assert_eq!(log.lost, 0, "the open file still accepts writes");

        log.append("two\nlines\n");
        assert_eq!(log.lost, 2);

        fs::create_dir(dir.path().join("deep")).unwrap();
        log.append("there\n");
        assert_eq!(log.lost, 0);
        assert_eq!(read(dir.path(), "audit.log").unwrap(), "there\n");
    }
}
