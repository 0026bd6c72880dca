//! Joins the directories that agents report with the PersistentVolumes, and finds the one that a user means.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::bail;
use serde::{Serialize, Serializer};
use svcnet_model::read::volume::{Phase, Volume};

use crate::volumes::requests::{Item, NodeListing};

pub(super) const NEEDS_ADMINISTRATOR: &str =
    "this needs access to PersistentVolumes: run it on a server, or pass an administrator's --kubeconfig";

/// The local volumes of a cluster.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Listing {
    pub volumes: Vec<Listed>,
    /// Why the list may be incomplete.
    pub problems: Vec<String>,
    /// The agent of this host, if the PersistentVolumes could not be listed. It is then queried directly.
    #[serde(skip)]
    pub(super) local_only: Option<SocketAddr>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Listed {
    pub id: String,
    pub node: String,
    /// `NAMESPACE/NAME`
    pub claim: String,
    pub state: State,
    /// Where the data is on the node.
    pub path: PathBuf,
    pub expires_in_seconds: Option<u64>,
    #[serde(skip)]
    pub(super) item: Item,
    /// Whether it is in the trash, or about to move there.
    #[serde(skip)]
    is_deleted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    Bound,
    /// Its PersistentVolume has no claim.
    Released,
    Trash,
    Purging,
    /// It has no PersistentVolume.
    Orphaned,
    /// Its PersistentVolume refers to another node or path, where the data is not.
    Moved,
    /// Its PersistentVolume refers to another node or path, where the data may be too.
    Copy,
    Missing,
    /// The PersistentVolumes cannot be read.
    Unknown,
}

/// The responses from which a listing is computed.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) nodes: BTreeSet<String>,
    pub(super) volumes: Option<Vec<Volume>>,
    pub(super) listings: BTreeMap<String, NodeListing>,
}

impl State {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bound => "bound",
            Self::Released => "released",
            Self::Trash => "trash",
            Self::Purging => "purging",
            Self::Orphaned => "orphaned",
            Self::Moved => "moved",
            Self::Copy => "copy",
            Self::Missing => "missing",
            Self::Unknown => "unknown",
        }
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl Sources {
    pub(super) fn join(&self) -> Vec<Listed> {
        let mut all = Vec::new();
        for (node, listing) in &self.listings {
            for item in &listing.items {
                let volume = self.volume_of(item);
                all.push(Listed::new(
                    node,
                    item.clone(),
                    volume,
                    self.state(node, item, volume),
                ));
            }
        }

        for volume in self
            .volumes
            .iter()
            .flatten()
            .filter(|volume| volume.phase == Phase::Bound)
        {
            if let (Some(node), Some(path)) = (&volume.provisioned_on, &volume.path)
                && self.lacks_data(volume)
                && !all.iter().any(|listed| listed.id == volume.name)
            {
                let item = Item {
                    id: volume.name.clone(),
                    path: path.into(),
                    location: path.into(),
                    ..Item::default()
                };
                all.push(Listed::new(node, item, Some(volume), State::Missing));
            }
        }
        all
    }

    /// A static volume can also refer to a directory.
    fn volume_of(&self, item: &Item) -> Option<&Volume> {
        let volumes = self.volumes.iter().flatten().filter(|_| !item.is_in_trash);
        volumes
            .filter(|volume| {
                volume
                    .path
                    .as_ref()
                    .is_some_and(|path| Path::new(path).file_name() == item.path.file_name())
            })
            .max_by_key(|volume| volume.phase == Phase::Bound)
    }

    fn state(&self, node: &str, item: &Item, volume: Option<&Volume>) -> State {
        let volume = match volume {
            Some(volume) => volume,
            None if item.is_purging => return State::Purging,
            None if item.is_in_trash => return State::Trash,
            None if self.volumes.is_none() => return State::Unknown,
            None => return State::Orphaned,
        };
        let Some(volume_node) = &volume.provisioned_on else {
            return State::Bound;
        };

        let is_here = volume_node == node && volume.path.as_deref() == item.path.to_str();
        let is_renamed =
            !self.listings.contains_key(volume_node) && self.listings[node].names.contains(volume_node);
        if !is_here && !is_renamed && !self.lacks_data(volume) {
            State::Copy
        } else if volume.phase != Phase::Bound {
            State::Released
        } else if is_here {
            State::Bound
        } else {
            State::Moved
        }
    }

    /// Whether a volume's data is known not to be where it says. A node that does not respond may have it.
    fn lacks_data(&self, volume: &Volume) -> bool {
        let node = volume.provisioned_on.as_deref().unwrap_or_default();
        match self.listings.get(node) {
            Some(listing) => !listing
                .items
                .iter()
                .any(|item| !item.is_in_trash && item.path.to_str() == volume.path.as_deref()),
            None => !self.nodes.contains(node),
        }
    }
}

impl Listed {
    fn new(node: &str, item: Item, volume: Option<&Volume>, state: State) -> Self {
        let claim = match volume.and_then(|volume| volume.claim.as_ref()) {
            Some(claim) => claim.key.to_string(),
            None if !item.description.claim.is_empty() => item.description.claim.clone(),
            None => {
                let name = item.path.file_name().unwrap_or_default().to_string_lossy();
                Vec::from_iter(name.split('_').skip(1)).join("/")
            }
        };

        Self {
            id: item.id.clone(),
            node: node.to_string(),
            claim,
            state,
            path: item.location.clone(),
            expires_in_seconds: item.expires_in_seconds,
            is_deleted: item.is_in_trash
                || volume
                    .is_some_and(|volume| volume.phase == Phase::Released && volume.is_deleted_on_release),
            item,
        }
    }
}

impl Listing {
    /// Finds a volume by its ID, the start of its ID, or `NAMESPACE/CLAIM`.
    pub fn find(&self, name: &str) -> anyhow::Result<&Listed> {
        self.find_among(name, |listed| listed.state != State::Missing)
    }

    /// Like [`Self::find`], but prefers an adoptable volume to the other ones of its claim.
    pub fn find_to_adopt(&self, name: &str) -> anyhow::Result<&Listed> {
        if let Ok(listed) = self.find(name)
            && listed.id == name
        {
            return Ok(listed);
        }

        let adoptable = self.find_among(name, |listed| {
            matches!(listed.state, State::Moved | State::Orphaned)
        });
        adoptable.or_else(|_| self.find(name))
    }

    fn find_among(&self, name: &str, is_candidate: fn(&Listed) -> bool) -> anyhow::Result<&Listed> {
        // A restored entry has the ID of its volume again.
        let restored = name.rsplit_once('.').map(|(volume, _)| volume);
        let rules: [&dyn Fn(&Listed) -> bool; 3] = [
            &|listed| listed.id == name || listed.claim == name,
            &|listed| name.len() > "pvc-".len() && listed.id.starts_with(name),
            &|listed| Some(listed.id.as_str()) == restored,
        ];

        for rule in rules {
            let mut found: Vec<&Listed> = self
                .volumes
                .iter()
                .filter(|listed| is_candidate(listed) && rule(listed))
                .collect();
            // A claim that was created again has a volume too, which is not the one to bring back.
            if found.iter().any(|listed| listed.is_deleted) {
                found.retain(|listed| !matches!(listed.state, State::Bound | State::Unknown));
            }

            match found[..] {
                [] => {}
                [only] => return Ok(only),
                _ => {
                    let choices = found.iter().map(|listed| {
                        format!("{} ({}, on {})", listed.id, listed.state.as_str(), listed.node)
                    });
                    bail!(
                        "{name} is ambiguous: pass an ID, or --node. It matches {}",
                        Vec::from_iter(choices).join(", ")
                    );
                }
            }
        }
        bail!("no node has a volume with the ID or NAMESPACE/CLAIM {name:?}: see `svcnet volume list`")
    }

    /// Like [`Self::find`], but a volume outside the trash must be named by its own ID. Otherwise, repeating a
    /// purge would select the claim's next volume.
    pub fn find_to_purge(&self, name: &str) -> anyhow::Result<&Listed> {
        let listed = self.find(name)?;
        if matches!(listed.state, State::Released | State::Orphaned) && !listed.id.starts_with(name) {
            bail!(
                "{name} is not in the trash. To delete the {} volume of {}, run `svcnet volume purge --force {}`",
                listed.state.as_str(),
                listed.claim,
                listed.id
            );
        }
        Ok(listed)
    }

    /// Returns the volumes that the cluster has lost track of.
    pub fn adoptable(&self) -> anyhow::Result<Vec<&Listed>> {
        if self.local_only.is_some() {
            bail!(NEEDS_ADMINISTRATOR);
        }
        Ok(self
            .volumes
            .iter()
            .filter(|listed| matches!(listed.state, State::Moved | State::Orphaned))
            .collect())
    }

    /// Fails if another adoptable volume has as good a right to the claim.
    pub fn require_sole(&self, listed: &Listed) -> anyhow::Result<()> {
        let Listed {
            id,
            claim,
            node,
            state,
            ..
        } = listed;
        let rivals = self
            .volumes
            .iter()
            .filter(|other| other.claim == *claim && [State::Moved, *state].contains(&other.state));
        if rivals.count() > 1 {
            bail!(
                "several volumes belong to the claim {claim}. To use this one, run `svcnet volume adopt {id} \
                 --node {node}`"
            );
        }
        Ok(())
    }
}
