//! The container runtime's cache of CNI results.
//!
//! The runtime does not sync these files, so a power failure can leave them empty. containerd 1.6 then fails
//! each attempt to stop the pod's old sandbox, and the pod never starts again. A missing file is no error.

use std::path::Path;
use std::{fs, io};

use serde::de::IgnoredAny;

/// The cache directory, which is hard-coded in libcni.
pub const DIRECTORY: &str = "/var/lib/cni/results";
/// Files are named NETWORK-CONTAINER-INTERFACE. containerd adds the second network to each pod.
const PREFIXES: [&str; 2] = ["svcnet-", "cni-loopback-"];

/// Removes the results that are not valid JSON. No pod may be starting, so call it before the kubelet runs.
pub fn remove_damaged(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let is_own = PREFIXES
            .iter()
            .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()));
        if !is_own {
            continue;
        }

        if let Ok(content) = fs::read(entry.path())
            && serde_json::from_slice::<IgnoredAny>(&content).is_err()
        {
            fs::remove_file(entry.path())?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_damaged_results_of_pods_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            ("svcnet-a-eth0", "", false),
            ("svcnet-b-eth0", "\0\0\0", false),
            ("cni-loopback-a-lo", "{\"kind\":", false),
            ("svcnet-c-eth0", "{\"kind\":\"cniCacheV1\"}", true),
            ("podman-d-eth0", "", true),
        ];
        for (name, content, _) in files {
            fs::write(dir.path().join(name), content).unwrap();
        }

        remove_damaged(dir.path()).unwrap();
        for (name, _, is_kept) in files {
            assert_eq!(dir.path().join(name).exists(), is_kept, "{name}");
        }

        remove_damaged(&dir.path().join("missing")).unwrap();
    }
}
