//! The container defaults of a real image.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Deserialize;

use super::{EngineKind, StoredImage};
use crate::confined_path::ConfinedPath;
use crate::container::User;
use crate::images::{ImageProgram, ImageRequest};

/// How much of an image's /etc/passwd or /etc/group is read, in bytes.
const ACCOUNTS_MAX: u64 = 1 << 20;

/// The field `config` of an image's configuration (OCI Image Format). Docker writes `null` for empty lists.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ImageConfig {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    working_dir: String,
    user: String,
}

/// An image that is mounted on this machine.
#[derive(Debug, Clone)]
pub struct RealImage {
    engine: EngineKind,
    id: String,
    config: ImageConfig,
    user: User,
    root: PathBuf,
}

impl RealImage {
    pub(super) fn new(engine: EngineKind, stored: StoredImage, root: PathBuf) -> anyhow::Result<Self> {
        let users = read(&root, "etc/passwd").unwrap_or_default();
        let groups = read(&root, "etc/group").unwrap_or_default();
        let user = user(&stored.config.user, &users, &groups)?;

        Ok(Self {
            engine,
            user,
            id: stored.id,
            config: stored.config,
            root,
        })
    }

    pub fn program(&self, request: &ImageRequest) -> ImageProgram {
        let entrypoint = self.config.entrypoint.clone().unwrap_or_default();
        let arguments = self.config.cmd.clone().unwrap_or_default();
        let env = self
            .config
            .env
            .iter()
            .flatten()
            .filter_map(|text| text.split_once('='))
            .map(|(name, value)| (name.into(), value.into()))
            .collect();

        ImageProgram {
            command: request.command_line(entrypoint, arguments),
            env,
            working_dir: Path::new("/").join(&self.config.working_dir),
            user: self.user,
            root: Some(self.root.clone()),
            files: Vec::new(),
            mounts: Vec::new(),
            ports: Vec::new(),
            image_id: format!("sha256:{}", self.id),
            note: format!("Container image {:?} from {}", request.image, self.engine),
        }
    }
}

/// Reads a regular file of an image. Symbolic links cannot escape to the files of this machine.
fn read(root: &Path, name: &str) -> Option<String> {
    let opened = ConfinedPath::open(root, Path::new(name), None).ok()?;
    let path = opened.path();
    if !path.is_file() {
        return None;
    }

    let file = File::open(path).ok()?;
    let mut text = Vec::new();
    file.take(ACCOUNTS_MAX).read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned())
}

/// Resolves `USER[:GROUP]`, each a name or a number, with the texts of /etc/passwd and /etc/group.
fn user(user_spec: &str, users: &str, groups: &str) -> anyhow::Result<User> {
    let (user, group) = user_spec.split_once(':').unwrap_or((user_spec, ""));
    let user = if user.is_empty() { "0" } else { user };

    let uid = user.parse().ok().or_else(|| account_field(users, user, 2));
    let gid = match group {
        "" => account_field(users, user, 3).or(Some(0)),
        group => group.parse().ok().or_else(|| account_field(groups, group, 2)),
    };

    let uid = uid.with_context(|| format!("its /etc/passwd does not contain its user {user:?}"))?;
    let gid = gid.with_context(|| format!("its /etc/group does not contain its group {group:?}"))?;
    Ok(User { uid, gid })
}

/// Finds the row `NAME:PASSWORD:ID:…` whose name or ID is `key`, and parses one of its fields.
fn account_field(text: &str, key: &str, index: usize) -> Option<u32> {
    let row = text
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|row| row[0] == key || row.get(2) == Some(&key))?;
    row.get(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_names_or_numbers() {
        let users = "root:x:0:0::/root:/bin/sh\nnginx:x:101:102::/:/bin/false\n";
        for (user_spec, expected) in [
            ("", Some(User { uid: 0, gid: 0 })),
            ("nginx", Some(User { uid: 101, gid: 102 })),
            ("101", Some(User { uid: 101, gid: 102 })),
            ("1000", Some(User { uid: 1000, gid: 0 })),
            ("1000:2000", Some(User { uid: 1000, gid: 2000 })),
            ("nginx:www", Some(User { uid: 101, gid: 33 })),
            ("nobody", None),
            ("nginx:staff", None),
        ] {
            let resolved = user(user_spec, users, "www:x:33:\n").ok();
            assert_eq!(resolved, expected, "{user_spec}");
        }
    }

    #[test]
    fn a_link_in_an_image_does_not_lead_to_this_machine() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc/passwd", root.path().join("passwd")).unwrap();
        assert_eq!(read(root.path(), "passwd"), None);
    }
}
