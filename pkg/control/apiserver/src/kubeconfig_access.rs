//! Who may read the administrator's kubeconfig: `--write-kubeconfig-mode` and `--write-kubeconfig-group`.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

use anyhow::Context as _;

const GROUP_FILE: &str = "/etc/group";
const GROUP_READABLE: u32 = 0o640;

#[derive(Debug, Clone, Default)]
pub struct KubeconfigAccess {
    mode: Option<u32>,
    group: Option<String>,
}

impl KubeconfigAccess {
    /// `group` is a name or a number. Without `mode`, that group may read the file.
    pub fn new(mode: Option<u32>, group: Option<String>) -> Self {
        let group = group.filter(|group| !group.is_empty());
        Self {
            mode: mode.or(group.as_ref().map(|_| GROUP_READABLE)),
            group,
        }
    }

    /// Reads the file of groups, because a static binary cannot load the modules of NSS.
    pub fn group_id(&self) -> anyhow::Result<Option<u32>> {
        let Some(group) = &self.group else {
            return Ok(None);
        };
        if let Ok(id) = group.parse() {
            return Ok(Some(id));
        }

        let groups = fs::read_to_string(GROUP_FILE).with_context(|| format!("read {GROUP_FILE}"))?;
        let id = groups.lines().find_map(|line| {
            line.strip_prefix(group)?
                .strip_prefix(':')?
                .split(':')
                .nth(1)?
                .parse()
                .ok()
        });
        id.map(Some).with_context(|| {
            format!(
                "--write-kubeconfig-group: {GROUP_FILE} has no group {group:?}: create it, or give its number"
            )
        })
    }

    /// A mode from earlier settings stays, because it cannot be told from one that the user has set.
    pub(crate) fn warn_if_unintended(&self, path: &Path) {
        let is_shared =
            fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o044 != 0);
        if is_shared && self.mode.is_none() {
            tracing::warn!(
                "other users can read {}: set --write-kubeconfig-mode to confirm or change that",
                path.display()
            );
        }
    }

    pub(crate) fn apply(&self, path: &Path) -> anyhow::Result<()> {
        let Some(mode) = self.mode else {
            return Ok(());
        };

        // The group is first, so that no other one gets access.
        let file = File::open(path)?;
        fchown(&file, None, self.group_id()?)?;
        Ok(file.set_permissions(Permissions::from_mode(mode))?)
    }
}
