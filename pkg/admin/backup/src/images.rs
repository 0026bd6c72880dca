//! Finds the archives in the images folder, which a backup omits.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use svcnet_files::if_found;

const FOLDER: &str = "images";
/// The suffixes of the files that the agent does not import (`images::folder` in `svcnet-host-kubelet`).
const IGNORED_SUFFIXES: [&str; 8] = [".tmp", ".part", ".partial", "~", ".sha256", ".sig", ".asc", ".md"];

/// An images folder that has archives. It displays as a line of the backup's summary.
#[derive(Debug)]
pub(crate) struct OmittedImages {
    dir: PathBuf,
    archives: usize,
}

impl OmittedImages {
    /// Returns `None` without archives. An unreadable folder yields a warning, and does not fail the backup.
    pub(crate) fn find(data_dir: &Path, warnings: &mut Vec<String>) -> Option<Self> {
        let dir = data_dir.join(FOLDER);
        match count_archives(&dir) {
            Ok(0) => None,
            Ok(archives) => Some(Self { dir, archives }),
            Err(error) => {
                warnings.push(format!(
                    "cannot list {}: {error}. A backup omits its image archives, so copy them separately",
                    dir.display()
                ));
                None
            }
        }
    }
}

fn count_archives(dir: &Path) -> io::Result<usize> {
    let mut archives = 0;
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_ignored = name.starts_with('.') || IGNORED_SUFFIXES.iter().any(|end| name.ends_with(end));
        if !is_ignored && !entry.path().is_dir() {
            archives += 1;
        }
    }
    Ok(archives)
}

impl fmt::Display for OmittedImages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "image archives NOT included: {}; copy {} too, and put it back after a restore, or their pods \
             will need a registry",
            self.archives,
            self.dir.display()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_folder_with_archives_is_reported() {
        let data_dir = tempfile::tempdir().unwrap();
        let dir = data_dir.path().join(FOLDER);
        let mut warnings = Vec::new();
        assert!(OmittedImages::find(data_dir.path(), &mut warnings).is_none());

        fs::create_dir_all(dir.join("old")).unwrap();
        for name in [".hidden", "README.md", "app.tar.part"] {
            fs::write(dir.join(name), "").unwrap();
        }
        assert!(OmittedImages::find(data_dir.path(), &mut warnings).is_none());

        fs::write(dir.join("app.tar.gz"), "").unwrap();
        let line = OmittedImages::find(data_dir.path(), &mut warnings)
            .unwrap()
            .to_string();
        assert!(
            line.contains(&format!(": 1; copy {} too", dir.display())),
            "{line}"
        );
        assert_eq!(warnings, [""; 0]);
    }
}
