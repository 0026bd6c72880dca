//! Finds the Ingresses of a table that a change affects.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::problem::Problem;
use super::tls_hosts::CertificateOffer;
use super::{Changes, looks_like_pattern, www_counterpart};
use crate::relation::{Edit, Relation};
use crate::routing::table::Backend;
use crate::view::{Ingress, View};

#[derive(Debug, Default)]
pub(super) struct IngressIndex {
    by_name: Relation<String, ObjectKey>,
    by_service: Relation<ObjectKey, ObjectKey>,
    by_secret: Relation<ObjectKey, ObjectKey>,
}

/// What an Ingress has added to a table, and what that was built from.
#[derive(Debug)]
pub(super) struct IngressRecord {
    pub(super) names: Vec<String>,
    pub(super) secrets: Vec<ObjectKey>,
    pub(super) backends: Vec<Arc<Backend>>,
    pub(super) certificates: Vec<CertificateOffer>,
    /// Its problems, without those that routes cause.
    pub(super) problems: Vec<Problem>,
}

impl IngressRecord {
    fn services(&self) -> impl Iterator<Item = &ObjectKey> {
        self.backends.iter().map(|backend| &backend.service)
    }

    pub(super) fn has_inputs_of(&self, other: &Self) -> bool {
        self.names == other.names && self.secrets == other.secrets && self.services().eq(other.services())
    }
}

impl IngressIndex {
    pub(super) fn edit(&mut self, edit: Edit, key: &ObjectKey, record: &IngressRecord) {
        for name in &record.names {
            self.by_name.edit(edit, name, key);
        }
        for service in record.services() {
            self.by_service.edit(edit, service, key);
        }
        for secret in &record.secrets {
            self.by_secret.edit(edit, secret, key);
        }
    }

    /// The Ingresses that have changed, or whose Services or Secrets have.
    pub(super) fn changed(&self, changes: &Changes) -> BTreeSet<ObjectKey> {
        changes
            .objects
            .ingresses
            .iter()
            .chain(changes.services.iter().flat_map(|key| self.by_service.get(key)))
            .chain(changes.secrets.iter().flat_map(|key| self.by_secret.get(key)))
            .cloned()
            .collect()
    }

    /// Returns the unchanged Ingresses that share one of `names`, directly or transitively, and adds their
    /// names to the set.
    pub(super) fn neighbors<'v>(
        &self,
        view: &'v View,
        changed: &BTreeSet<ObjectKey>,
        names: &mut BTreeSet<String>,
    ) -> Vec<(ObjectKey, &'v Ingress)> {
        let mut queue: Vec<String> = names.iter().cloned().collect();
        let mut visited: HashSet<&ObjectKey> = changed.iter().collect();

        let mut neighbors = Vec::new();
        while let Some(name) = queue.pop() {
            for key in self.by_name.get(&name) {
                if visited.insert(key)
                    && let Some(ingress) = view.ingresses.get(key)
                {
                    for other in ingress.names() {
                        if other != name && names.insert(other.to_string()) {
                            queue.push(other.into_owned());
                        }
                    }
                    neighbors.push((key.clone(), ingress));
                }
            }
        }
        neighbors
    }
}

impl Ingress {
    /// Whether others of its host can change the result of [`crate::inspect::problems`] without changing its
    /// record: they decide whether a canary needs its backend, and whether a path is a regular expression.
    pub(super) fn is_checked_with_neighbors(&self) -> bool {
        let mut paths = self.rules.iter().flat_map(|rule| &rule.paths);
        self.annotations.settings.canary.enabled || paths.any(|path| looks_like_pattern(&path.path))
    }

    /// The host names that the Ingress affects. The empty name matches all other hosts.
    pub(crate) fn names(&self) -> impl Iterator<Item = Cow<'_, str>> {
        let settings = &self.annotations.settings;
        let hosts = self.rules.iter().map(|rule| rule.host.as_str());
        let aliases = settings.aliases.iter().map(String::as_str);
        let any_host: &[&str] = if self.rules.is_empty() { &[""] } else { &[] };
        let redirected = if settings.from_to_www_redirect {
            &self.rules[..]
        } else {
            &[]
        };

        hosts
            .chain(aliases)
            .chain(any_host.iter().copied())
            .map(Cow::Borrowed)
            .chain(
                redirected
                    .iter()
                    .map(|rule| Cow::Owned(www_counterpart(&rule.host))),
            )
    }
}
