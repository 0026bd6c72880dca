//! The description of the programs in a set, in a bundle, or on a server.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::checksum::{Checksum, Fingerprint};
use crate::component::{Architecture, Component};

pub(crate) const FILE_NAME: &str = "manifest.json";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) architecture: Architecture,
    /// The releases by component name. Unknown names, which a later version may write, are ignored.
    components: BTreeMap<String, Release>,
}

/// One build of a component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    /// The version, which a server does not know for the programs of its distribution.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    /// In a set, the version that was pinned by the svcnet that installed it. It may differ from `version`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pinned: Option<String>,
    pub(crate) programs: BTreeMap<String, Fingerprint>,
}

impl Manifest {
    pub(crate) fn new(architecture: Architecture) -> Self {
        Self {
            architecture,
            components: BTreeMap::new(),
        }
    }

    /// The release of a component, if it has all programs. Only their names are kept, so no name from a
    /// manifest ever becomes a path.
    pub(crate) fn get(&self, component: Component) -> Option<Release> {
        let mut release = self.components.get(component.name())?.clone();
        let names = component.programs();
        release.programs.retain(|name, _| names.contains(&name.as_str()));
        if release.programs.len() < names.len() {
            return None;
        }
        Some(release)
    }

    pub(crate) fn insert(&mut self, component: Component, release: Release) {
        self.components.insert(component.name().to_string(), release);
    }
}

impl Release {
    /// A hash that is equal for equal programs, whatever their source.
    pub(crate) fn digest(&self) -> Checksum {
        let mut lines = String::new();
        for (name, file) in &self.programs {
            lines += &format!("{}  {name}\n", file.sha256);
        }
        Checksum::of(lines)
    }
}
