//! Finds the archives in the images folder, which a backup omits.

use std::fmt;
use std::path::{Path, PathBuf};

use svcnet_host_kubelet::images::{FOLDER, count_archives};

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
    use std::fs;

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
