//! The mounts that this process sees, from proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::{fs, io};

#[derive(Debug)]
#[non_exhaustive]
pub struct Mount {
    pub id: String,
    pub parent_id: String,
    /// `MAJOR:MINOR`.
    pub device: String,
    /// The mounted directory, within its file system.
    pub root: PathBuf,
    pub point: PathBuf,
    pub fs_type: String,
    /// The device or share, such as `/dev/sdb1`.
    pub source: String,
    /// The options of the file system, separated by commas.
    pub super_options: String,
}

/// Returns the mounts in the order of mounting.
pub fn read() -> io::Result<Vec<Mount>> {
    let table = fs::read("/proc/self/mountinfo")?;
    Ok(parse(&table))
}

/// Parses the file's content, whose paths need not be UTF-8.
pub fn parse(table: &[u8]) -> Vec<Mount> {
    table
        .split(|byte| *byte == b'\n')
        .filter_map(parse_line)
        .collect()
}

/// Parses `36 35 98:0 /root /point rw,noatime master:1 - cgroup cgroup rw,memory`.
fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = fields.next().map(text)?;
    let parent_id = fields.next().map(text)?;
    let device = fields.next().map(text)?;
    let root = fields.next().map(unescape)?;
    let point = fields.next().map(unescape)?;

    // The number of fields before the separator varies.
    let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
    let fs_type = text(fields.next().unwrap_or_default());
    let source = unescape(fields.next().unwrap_or_default()).display().to_string();
    let super_options = text(fields.next().unwrap_or_default());

    Some(Mount {
        id,
        parent_id,
        device,
        root,
        point,
        fs_type,
        source,
        super_options,
    })
}

fn text(field: &[u8]) -> String {
    String::from_utf8_lossy(field).into_owned()
}

/// The kernel writes blanks and backslashes as three octal digits after a backslash.
pub(crate) fn unescape(field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    let mut rest = field;
    loop {
        match rest {
            [] => return OsString::from_vec(bytes).into(),
            [
                b'\\',
                high @ b'0'..=b'3',
                middle @ b'0'..=b'7',
                low @ b'0'..=b'7',
                tail @ ..,
            ] => {
                bytes.push(((high - b'0') << 6) | ((middle - b'0') << 3) | (low - b'0'));
                rest = tail;
            }
            [byte, tail @ ..] => {
                bytes.push(*byte);
                rest = tail;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    #[test]
    fn paths_are_unescaped_and_optional_fields_are_skipped() {
        let mounts =
            parse(b"36 35 98:0 /a\\134b /my\\040caf\xE9 rw shared:1 master:2 - cgroup none rw,memory\n");
        let [mount] = &mounts[..] else {
            panic!("{mounts:?}")
        };

        assert_eq!(mount.id, "36");
        assert_eq!(mount.parent_id, "35");
        assert_eq!(mount.device, "98:0");
        assert_eq!(mount.root.as_os_str(), "/a\\b");
        assert_eq!(mount.point.as_os_str().as_bytes(), b"/my caf\xE9");
        assert_eq!(mount.fs_type, "cgroup");
        assert_eq!(mount.super_options, "rw,memory");
    }
}
