//! The directory in which svcnet keeps the programs that it has installed.
//!
//! ```text
//! ID/           an immutable set: the programs and manifest.json
//! current       a symbolic link to the set in use
//! .ID.tmp/      a set that is being staged, or whose staging was interrupted
//! ```
//!
//! A set gets its name only when it is complete and synced, and loses it before it is deleted. Callers must
//! not change the directory concurrently.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use crate::checksum::{Checksum, Fingerprint};
use crate::component::Component;
use crate::manifest::{self, Manifest, Release};
use crate::sink::{remove, write_error};

const STANDARD: &str = "/opt/svcnet/runtime";
const CURRENT: &str = "current";
const ID_DIGITS: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directory(PathBuf);

/// The name of a set, which is derived from the checksums of its files.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct SetId(String);

/// An installed set of programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    id: SetId,
    path: PathBuf,
    releases: BTreeMap<Component, InstalledRelease>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct InstalledRelease {
    release: Release,
    digest: Checksum,
}

impl Directory {
    pub fn standard() -> Self {
        Self::at(STANDARD)
    }

    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The set in use, or `None` if svcnet has installed no programs.
    pub fn current(&self) -> anyhow::Result<Option<Set>> {
        match self.current_id()? {
            Some(id) => self.set(&id).map(Some),
            None => Ok(None),
        }
    }

    pub fn set(&self, id: &SetId) -> anyhow::Result<Set> {
        let path = self.set_path(id);
        let manifest = read_manifest(&path).with_context(|| {
            let directory = self.0.display();
            format!("the programs in {directory}/{id} are damaged (delete {directory}, and install again)")
        })?;

        let mut releases = BTreeMap::new();
        for component in Component::KNOWN {
            if let Some(release) = manifest.get(component) {
                let digest = release.digest();
                releases.insert(component, InstalledRelease { release, digest });
            }
        }
        Ok(Set {
            id: id.clone(),
            path,
            releases,
        })
    }

    /// The path of a program through the link `current`, if the current set has it.
    pub fn program(&self, name: &str) -> Option<PathBuf> {
        Component::of_program(name)?;
        let path = self.0.join(CURRENT).join(name);
        if path.is_file() { Some(path) } else { None }
    }

    /// Makes a set the current one, atomically and durably. With `None`, no set is current.
    pub fn activate(&self, id: Option<&SetId>) -> anyhow::Result<()> {
        let link = self.0.join(CURRENT);
        let changed = match id {
            Some(id) => replace_link(&link, self.set(id)?.id()),
            None if self.0.exists() => remove_link(&link, &self.0),
            None => Ok(()),
        };
        changed.map_err(|error| write_error(&link, &error))
    }

    /// Removes the remains of interrupted commands, and all sets except these and the current one.
    pub fn prune(&self, keep: &[SetId]) -> anyhow::Result<()> {
        let current = self.current_id()?;
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
        };

        for entry in entries.with_context(|| format!("cannot read {}", self.0.display()))? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Ok(id) = name.parse::<SetId>() {
                if !keep.contains(&id) && current.as_ref() != Some(&id) {
                    self.remove_set(&id)?;
                }
            } else if name.starts_with('.') && entry.path().extension().is_some_and(|end| end == "tmp") {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }

    pub(crate) fn set_path(&self, id: &SetId) -> PathBuf {
        self.0.join(&id.0)
    }

    pub(crate) fn remove_set(&self, id: &SetId) -> anyhow::Result<()> {
        let path = self.set_path(id);
        let renamed = svcnet_files::temporary_path(&path.with_extension("old"));
        remove(&renamed)?;
        match fs::rename(&path, &renamed) {
            Ok(()) => remove(&renamed),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(write_error(&path, &error)),
        }
    }

    fn current_id(&self) -> anyhow::Result<Option<SetId>> {
        let link = self.0.join(CURRENT);
        let id = match fs::read_link(&link) {
            Ok(target) => target.to_string_lossy().parse(),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(error.into()),
        };

        let link = link.display();
        id.map(Some).with_context(|| {
            format!("{link} is not a link to a set of programs (delete it, and install again)")
        })
    }
}

fn read_manifest(set: &Path) -> anyhow::Result<Manifest> {
    let json = fs::read(set.join(manifest::FILE_NAME))?;
    Ok(serde_json::from_slice(&json)?)
}

fn replace_link(link: &Path, id: &SetId) -> io::Result<()> {
    let draft = svcnet_files::temporary_path(link);
    svcnet_files::remove(&draft)?;
    std::os::unix::fs::symlink(&id.0, &draft)?;
    svcnet_files::rename(&draft, link)
}

fn remove_link(link: &Path, directory: &Path) -> io::Result<()> {
    svcnet_files::remove(link)?;
    File::open(directory)?.sync_all()
}

impl Set {
    pub fn id(&self) -> &SetId {
        &self.id
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn components(&self) -> Vec<Component> {
        self.releases.keys().copied().collect()
    }

    /// The version that the program reported when it was installed, such as `1.36.3`.
    pub fn version(&self, component: Component) -> Option<&str> {
        self.releases.get(&component)?.release.version.as_deref()
    }

    /// A hash that differs between two sets if the component's programs do.
    pub fn digest(&self, component: Component) -> Option<&str> {
        Some(self.releases.get(&component)?.digest.as_str())
    }

    /// The release of a component, unless one of its files is missing or has another size.
    pub(crate) fn release(&self, component: Component) -> Option<&Release> {
        let release = &self.releases.get(&component)?.release;
        for (name, expected) in &release.programs {
            if fs::metadata(self.path.join(name)).ok()?.len() != expected.size {
                return None;
            }
        }
        Some(release)
    }

    /// Whether all files match their checksums.
    pub(crate) fn is_intact(&self) -> bool {
        self.releases
            .values()
            .flat_map(|installed| &installed.release.programs)
            .all(|(name, expected)| {
                File::open(self.path.join(name))
                    .and_then(Fingerprint::read)
                    .is_ok_and(|found| found == *expected)
            })
    }
}

impl SetId {
    pub(crate) fn of(description: &str) -> Self {
        Self(Checksum::of(description).as_str()[..ID_DIGITS].to_string())
    }
}

impl FromStr for SetId {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        ensure!(
            text.len() == ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()),
            "{text:?} is not the ID of a set of programs, which has {ID_DIGITS} hexadecimal digits"
        );
        Ok(Self(text.to_string()))
    }
}

impl TryFrom<String> for SetId {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        text.parse()
    }
}

impl fmt::Display for SetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
