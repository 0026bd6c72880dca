//! Replaces the files of a volume in one step, as kubelets do (pkg/volume/util/atomic_writer.go): programs
//! that watch the directory expect these names.
//!
//! ```text
//! ..2026_12_24_20_15_00.123456789/ca.crt
//! ..data -> ..2026_12_24_20_15_00.123456789
//! ca.crt -> ..data/ca.crt
//! ```

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

use super::files::has_content;
use super::volumes::Files;

const DATA: &str = "..data";
const DATA_NEW: &str = "..data_tmp";

/// Updates the directory to contain these files. `group` may read them, if it is set.
#[expect(clippy::disallowed_methods, reason = "the files are copies of API objects")]
pub(crate) fn write(dir: &Path, files: &Files, group: Option<u32>, now: Timestamp) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    if is_current(dir, files) {
        return Ok(());
    }

    let name = format!(
        "{}.{:09}",
        now.strftime("..%Y_%m_%d_%H_%M_%S"),
        now.subsec_nanosecond()
    );
    let new = dir.join(&name);
    fs::create_dir(&new)?;
    fs::set_permissions(&new, Permissions::from_mode(0o755))?;

    for (path, file) in files {
        let path = new.join(path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&path, &file.content)?;
        chown(&path, None, group)?;

        let readable = if group.is_some() { 0o440 } else { 0 };
        fs::set_permissions(&path, Permissions::from_mode(file.mode | readable))?;
    }

    let previous = fs::read_link(dir.join(DATA)).ok();
    _ = fs::remove_file(dir.join(DATA_NEW));
    symlink(&name, dir.join(DATA_NEW))?;
    fs::rename(dir.join(DATA_NEW), dir.join(DATA))?;
    link(dir, files)?;

    match previous {
        Some(previous) => fs::remove_dir_all(dir.join(previous)),
        None => Ok(()),
    }
}

fn is_current(dir: &Path, files: &Files) -> bool {
    let data = dir.join(DATA);
    let Some(existing) = list_files(&data, Path::new("")) else {
        return false;
    };

    existing.len() == files.len()
        && existing.iter().all(|path| {
            path.to_str()
                .and_then(|path| files.get(path))
                .is_some_and(|file| has_content(&data.join(path), &file.content))
        })
}

/// The files below a directory; `None` if it does not exist.
fn list_files(root: &Path, subdirectory: &Path) -> Option<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(subdirectory)).ok()?.flatten() {
        let path = subdirectory.join(entry.file_name());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            files.extend(list_files(root, &path)?);
        } else {
            files.push(path);
        }
    }

    Some(files)
}

/// Links the first part of each path into the directory, and removes other links.
fn link(dir: &Path, files: &Files) -> io::Result<()> {
    let names: BTreeSet<&str> = files.keys().filter_map(|path| path.split('/').next()).collect();
    for entry in fs::read_dir(dir)?.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !name.starts_with("..") && !names.contains(&*name) {
            fs::remove_file(entry.path())?;
        }
    }

    for name in names {
        match symlink(Path::new(DATA).join(name), dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::volumes::VolumeFile;
    use super::*;

    fn files(list: &[(&str, &str)]) -> Files {
        let mut files = Files::new();
        for (path, content) in list {
            let file = VolumeFile {
                content: (*content).into(),
                mode: 0o600,
            };
            files.insert(path.to_string(), file);
        }
        files
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.starts_with("..2") && !name.starts_with("..1"))
            .collect();
        names.sort();
        names
    }

    fn timestamp(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn files_are_replaced_together() {
        let dir = tempfile::tempdir().unwrap();
        write(
            dir.path(),
            &files(&[("a", "1"), ("b/c", "2")]),
            None,
            timestamp(1),
        )
        .unwrap();
        assert_eq!(names(dir.path()), ["..data", "a", "b"]);
        assert_eq!(fs::read_to_string(dir.path().join("b/c")).unwrap(), "2");

        let first = fs::read_link(dir.path().join(DATA)).unwrap();
        write(
            dir.path(),
            &files(&[("a", "1"), ("b/c", "2")]),
            None,
            timestamp(2),
        )
        .unwrap();
        assert_eq!(
            fs::read_link(dir.path().join(DATA)).unwrap(),
            first,
            "nothing changed"
        );

        write(dir.path(), &files(&[("a", "3")]), None, timestamp(3)).unwrap();
        assert_eq!(names(dir.path()), ["..data", "a"]);
        assert_eq!(fs::read_to_string(dir.path().join("a")).unwrap(), "3");
        assert!(!dir.path().join(first).exists());
    }
}
