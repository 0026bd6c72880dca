//! Plans the writes that turn the current slices and Endpoints into the desired ones, as few as possible.

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use svcnet_fnv::{BASIS_64, fnv1a_64};
use svcnet_model::types::ObjectKey;

use super::desired::{Desired, Group, sorted_ports};
use super::model::{ANNOTATION_OVER_CAPACITY, Endpoint, Endpoints, Family, ForeignMetadata, Labels, Slice};
use super::model::{MANAGER_MIRRORED, MANAGER_SELECTED};
use super::pack::pack;
use crate::versioned_index::Version;

/// Length of a generated name without its suffix (client-go's names.SimpleNameGenerator).
const NAME_BASE_MAX: usize = 57;
/// Letters and digits that cannot form words.
const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// The current objects of a Service.
#[derive(Default)]
pub(super) struct Observed<'a> {
    /// Slices of this controller, by name.
    pub(super) slices: BTreeMap<&'a str, (&'a Version, &'a Slice)>,
    pub(super) endpoints: Option<(&'a Version, &'a Endpoints)>,
    /// The uid of Endpoints whose Service was deleted.
    pub(super) orphan: Option<&'a str>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Operation {
    /// Creates a slice, or replaces the version in `replaces`.
    WriteSlice {
        name: String,
        slice: Slice,
        replaces: Option<Version>,
    },
    DeleteSlice {
        name: String,
        version: Version,
    },
    /// Creates the Endpoints, or replaces the version in `replaces`.
    WriteEndpoints {
        endpoints: Endpoints,
        replaces: Option<Version>,
    },
    DeleteEndpoints {
        version: Version,
    },
}

/// The writes for one Service.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    pub(super) service: ObjectKey,
    /// Time of the change that caused these writes, which is written as an annotation of each object.
    pub(super) trigger: Option<Timestamp>,
    pub(super) ops: Vec<Operation>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, op) in self.ops.iter().enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            write!(f, "{op}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WriteSlice {
                name,
                slice,
                replaces,
            } => {
                let verb = if replaces.is_some() { "update" } else { "create" };
                let ports: Vec<String> = slice
                    .ports
                    .iter()
                    .map(|port| format!("{}/{}", port.number, port.protocol.as_str()))
                    .collect();
                write!(
                    f,
                    "{verb} slice {name} {} ports [{}] endpoints {}",
                    slice.family.as_str(),
                    ports.join(","),
                    slice.endpoints.len()
                )
            }
            Self::DeleteSlice { name, .. } => write!(f, "delete slice {name}"),
            Self::WriteEndpoints { endpoints, replaces } => {
                let verb = if replaces.is_some() { "update" } else { "create" };
                let ready: usize = endpoints.subsets.iter().map(|subset| subset.ready.len()).sum();
                let not_ready: usize = endpoints
                    .subsets
                    .iter()
                    .map(|subset| subset.not_ready.len())
                    .sum();
                write!(f, "{verb} endpoints ready {ready} not ready {not_ready}")
            }
            Self::DeleteEndpoints { .. } => f.write_str("delete endpoints"),
        }
    }
}

/// The writes that turn `observed` into `desired`; empty if they are equal.
pub(super) fn plan(service: &ObjectKey, desired: &Desired, observed: &Observed<'_>) -> Vec<Operation> {
    let mut ops = match desired {
        Desired::Nothing => SlicePlanner::new(service, None, observed).finish(),
        Desired::Selected {
            groups,
            labels,
            owner,
            ..
        } => {
            let mut planner = SlicePlanner::new(service, Some(MANAGER_SELECTED), observed);
            planner.fill(groups, labels, None, owner);
            planner.finish()
        }
        Desired::Mirrored {
            groups,
            labels,
            annotations,
            owner,
        } => {
            let mut planner = SlicePlanner::new(service, Some(MANAGER_MIRRORED), observed);
            planner.fill(groups, labels, Some(annotations), owner);
            planner.finish()
        }
        Desired::Unchanged { owner } => delete_previous(owner, observed),
    };

    if let Some(op) = endpoints_op(desired, observed) {
        ops.push(op);
    }
    ops
}

/// Deletes the slices of a deleted Service with the same name.
fn delete_previous(owner: &str, observed: &Observed<'_>) -> Vec<Operation> {
    let mut ops = Vec::new();
    for (name, (version, slice)) in &observed.slices {
        if let Some(current) = &slice.owner
            && current.kind == "Service"
            && current.uid != owner
        {
            ops.push(Operation::DeleteSlice {
                name: (*name).to_string(),
                version: (*version).clone(),
            });
        }
    }
    ops
}

fn endpoints_op(desired: &Desired, observed: &Observed<'_>) -> Option<Operation> {
    let Desired::Selected {
        endpoints,
        over_capacity,
        ..
    } = desired
    else {
        return delete_orphan(desired, observed);
    };

    let mut endpoints = endpoints.clone();
    if let Some((_, current)) = observed.endpoints {
        endpoints.annotations.clone_from(&current.annotations);
        endpoints.foreign.clone_from(&current.foreign);
    }

    if *over_capacity {
        endpoints
            .annotations
            .insert(ANNOTATION_OVER_CAPACITY.to_string(), "truncated".to_string());
    } else {
        endpoints.annotations.remove(ANNOTATION_OVER_CAPACITY);
    }

    match observed.endpoints {
        Some((_, current)) if *current == endpoints => None,
        current => Some(Operation::WriteEndpoints {
            endpoints,
            replaces: current.map(|(version, _)| version.clone()),
        }),
    }
}

fn delete_orphan(desired: &Desired, observed: &Observed<'_>) -> Option<Operation> {
    let (version, endpoints) = observed.endpoints?;

    // Endpoints from a selector outlive the selector, but not the Service.
    let without_service = *desired == Desired::Nothing && endpoints.is_managed();
    if !without_service && observed.orphan != Some(version.uid.as_str()) {
        return None;
    }

    Some(Operation::DeleteEndpoints {
        version: version.clone(),
    })
}

/// Plans the slices of one Service.
struct SlicePlanner<'a> {
    service: &'a ObjectKey,
    /// Slices that are not assigned yet. Any that remain are deleted.
    unassigned: BTreeMap<&'a str, (&'a Version, &'a Slice)>,
    /// Slices of the other manager: they are deleted, and their names are not reused.
    foreign: Vec<(&'a str, &'a Version)>,
    names: HashSet<String>,
    writes: Vec<Operation>,
}

impl<'a> SlicePlanner<'a> {
    /// Without a `manager`, all slices are deleted.
    fn new(service: &'a ObjectKey, manager: Option<&str>, observed: &Observed<'a>) -> Self {
        let mut unassigned = BTreeMap::new();
        let mut foreign = Vec::new();
        for (&name, &(version, slice)) in &observed.slices {
            if manager == Some(slice.manager()) {
                unassigned.insert(name, (version, slice));
            } else {
                foreign.push((name, version));
            }
        }

        Self {
            service,
            unassigned,
            foreign,
            names: observed.slices.keys().map(ToString::to_string).collect(),
            writes: Vec::new(),
        }
    }

    /// Plans the slices for these groups of endpoints. If `annotations` is `None`, each slice keeps its own.
    fn fill(
        &mut self,
        groups: &[Group],
        labels: &Labels,
        annotations: Option<&Labels>,
        owner: &OwnerReference,
    ) {
        let mut created: Vec<Slice> = Vec::new();
        for group in groups {
            let ports = sorted_ports(&group.ports);
            let existing: BTreeMap<&str, &[Endpoint]> = self
                .unassigned
                .iter()
                .filter(|(_, (_, slice))| slice.family == group.family && sorted_ports(&slice.ports) == ports)
                .map(|(name, (_, slice))| (*name, slice.endpoints.as_slice()))
                .collect();

            // These are the slices to write. New ones have no name yet.
            let mut contents: Vec<(Option<String>, Vec<Endpoint>)> = Vec::new();
            if group.endpoints.is_empty() {
                // A Service without endpoints has one empty slice, so that clients can distinguish "none"
                // from "not yet".
                contents.push((existing.keys().next().map(ToString::to_string), Vec::new()));
            } else {
                let packing = pack(existing.clone(), group.endpoints.iter().cloned());
                for (name, endpoints) in packing.update {
                    contents.push((Some(name), endpoints));
                }
                for name in packing.keep {
                    let endpoints = existing.get(name.as_str()).copied().unwrap_or_default();
                    contents.push((Some(name), endpoints.to_vec()));
                }
                for endpoints in packing.create {
                    contents.push((None, endpoints));
                }
            }

            for (name, endpoints) in contents {
                let slice = Slice {
                    family: group.family,
                    ports: group.ports.clone(),
                    endpoints,
                    labels: labels.clone(),
                    annotations: annotations.cloned().unwrap_or_default(),
                    owner: Some(owner.clone()),
                    foreign: ForeignMetadata::default(),
                };

                match name {
                    Some(name) => self.write(&name, slice, annotations.is_none()),
                    None => created.push(slice),
                }
            }
        }

        for slice in created {
            self.create(slice, annotations.is_none());
        }
    }

    /// Replaces the content of an existing slice if it differs.
    fn write(&mut self, name: &str, mut slice: Slice, keeps_annotations: bool) {
        let Some((version, current)) = self.unassigned.remove(name) else {
            return;
        };

        if keeps_annotations {
            slice.annotations.clone_from(&current.annotations);
        }
        slice.foreign.clone_from(&current.foreign);

        let mut normalized = current.clone();
        if sorted_ports(&slice.ports) == sorted_ports(&current.ports) {
            normalized.ports.clone_from(&slice.ports);
        }

        if slice != normalized {
            self.writes.push(Operation::WriteSlice {
                name: name.to_string(),
                slice,
                replaces: Some(version.clone()),
            });
        }
    }

    /// Reuses a slice that is no longer needed, or else creates one.
    fn create(&mut self, slice: Slice, keeps_annotations: bool) {
        let spare = self
            .unassigned
            .iter()
            .find(|(_, (_, spare))| spare.family == slice.family);
        if let Some((&name, _)) = spare {
            return self.write(name, slice, keeps_annotations);
        }

        let owner = slice.owner.as_ref().map_or("", |owner| &owner.uid);
        let name = generate_name(&self.service.name, owner, slice.family, &self.names);
        self.names.insert(name.clone());

        self.writes.push(Operation::WriteSlice {
            name,
            slice,
            replaces: None,
        });
    }

    /// Writes come before deletions, so that a client sees an endpoint twice rather than not at all.
    fn finish(self) -> Vec<Operation> {
        let mut ops = self.writes;
        let unassigned = self
            .unassigned
            .into_iter()
            .map(|(name, (version, _))| (name, version));
        for (name, version) in unassigned.chain(self.foreign) {
            ops.push(Operation::DeleteSlice {
                name: name.to_string(),
                version: version.clone(),
            });
        }

        ops
    }
}

/// A name like those that the API server generates, but deterministic: if the response to a creation is lost,
/// the slice is not created again under another name.
fn generate_name(service: &str, owner: &str, family: Family, taken: &HashSet<String>) -> String {
    let base: String = service.chars().take(NAME_BASE_MAX).collect();
    let mut number = 0u64;
    loop {
        let mut hash = name_hash(format!("{owner}/{}/{number}", family.as_str()).as_bytes());
        let mut name = format!("{base}-");
        for _ in 0..5 {
            let length = NAME_ALPHABET.len() as u64;
            let letter = usize::try_from(hash % length)
                .ok()
                .and_then(|index| NAME_ALPHABET.get(index));
            name.push(char::from(*letter.unwrap_or(&b'b')));
            hash /= length;
        }

        if !taken.contains(&name) {
            return name;
        }
        number += 1;
    }
}

/// FNV-1a with a final mix: stable across builds, and well distributed.
fn name_hash(bytes: &[u8]) -> u64 {
    let hash = fnv1a_64(BASIS_64, bytes);
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
