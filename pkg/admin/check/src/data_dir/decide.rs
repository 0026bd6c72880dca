//! Decides whether a data directory may be used. Pure.

use std::path::{Path, PathBuf};

use svcnet_files::identity::Missing;

#[derive(Debug)]
pub(super) enum Observed {
    /// The directory matches its record. Or it has no record, and is marked or temporary.
    Usable,
    /// The directory differs from its record, or `/etc/fstab` has an unmounted disk for it.
    Mismatch {
        missing: Missing,
        /// Whether a node's data is at the path, on another mount than the recorded one.
        has_data_on_new_mount: bool,
    },
    /// There is neither a record nor a marker, and no node's data.
    Unused {
        /// A file which shows that an earlier release has used the path.
        evidence: Option<PathBuf>,
    },
    /// An earlier release has left data.
    Unmarked {
        is_on_root_disk: bool,
        /// Whether the server that last ran at this path had another CA.
        has_other_ca: bool,
    },
}

/// Why a data directory must not be used.
#[derive(Debug)]
pub(super) enum Absence {
    Missing(Missing),
    UsedBefore {
        evidence: PathBuf,
    },
    /// Earlier releases created an empty cluster under the mount point if the disk was late.
    UnderMountPoint,
}

pub(super) fn decide(observed: Observed) -> Option<Absence> {
    match observed {
        // If nothing revealed a cluster under the mount point at the upgrade, that one was recorded. The real
        // one has no marker yet when its disk arrives.
        Observed::Mismatch {
            missing,
            has_data_on_new_mount: true,
        } if missing.unmounted.is_none() && missing.other.is_none() => None,
        Observed::Mismatch { missing, .. } => Some(Absence::Missing(missing)),
        Observed::Unused { evidence } => evidence.map(|evidence| Absence::UsedBefore { evidence }),
        Observed::Unmarked {
            is_on_root_disk: true,
            has_other_ca: true,
        } => Some(Absence::UnderMountPoint),
        Observed::Usable | Observed::Unmarked { .. } => None,
    }
}

impl Absence {
    pub(super) fn is_unmounted(&self) -> bool {
        matches!(self, Self::Missing(missing) if missing.unmounted.is_some())
    }

    /// The cause and its remedies.
    pub(super) fn explain(&self, dir: &Path) -> String {
        let dir = dir.display();
        let cause = match self {
            Self::Missing(missing) => missing.to_string(),
            Self::UsedBefore { evidence } => format!(
                "{dir} is missing or empty, but {} shows that svcnet has run there",
                evidence.display()
            ),
            Self::UnderMountPoint => {
                format!("{dir} is on the system disk, and has another cluster than at the last start")
            }
        };
        let remedy = if self.is_unmounted() {
            "Mount it"
        } else {
            "Mount its disk, move it back, or restore a backup"
        };

        format!("{cause}. {remedy}. To continue with what is there now, run `svcnet start-empty {dir}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_clusters_at_one_path_that_on_the_mounted_disk_is_used() {
        let is_refused = |is_on_root_disk, has_other_ca| {
            let observed = Observed::Unmarked {
                is_on_root_disk,
                has_other_ca,
            };
            decide(observed).is_some()
        };

        assert!(is_refused(true, true));
        assert!(!is_refused(false, true));
        assert!(!is_refused(true, false));
    }
}
