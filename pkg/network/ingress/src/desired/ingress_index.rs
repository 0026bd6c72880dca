//! Finds the Ingresses of a table that a change affects.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::tls_hosts::CertificateOffer;
use super::{Changes, www_counterpart};
use crate::relation::{Edit, Relation};
use crate::routing::table::Backend;
use crate::view::Ingress;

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
    /// The number of its problems, without those that routes cause.
    pub(super) problem_count: usize,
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

    /// The Ingresses to rebuild, and their names. An Ingress may depend on every Ingress that shares a name
    /// with it, directly or transitively. `names_of` returns both the former and the current names.
    pub(super) fn affected(
        &self,
        changes: &Changes,
        mut names: BTreeSet<String>,
        names_of: impl Fn(&ObjectKey) -> Vec<String>,
    ) -> (BTreeSet<ObjectKey>, BTreeSet<String>) {
        let mut queue = Vec::from_iter(&changes.objects.ingresses);
        queue.extend(changes.services.iter().flat_map(|key| self.by_service.get(key)));
        queue.extend(changes.secrets.iter().flat_map(|key| self.by_secret.get(key)));
        queue.extend(names.iter().flat_map(|name| self.by_name.get(name)));

        let mut ingresses = BTreeSet::new();
        while let Some(key) = queue.pop() {
            if !ingresses.insert(key.clone()) {
                continue;
            }
            for name in names_of(key) {
                if !names.contains(&name) {
                    queue.extend(self.by_name.get(&name));
                    names.insert(name);
                }
            }
        }
        (ingresses, names)
    }
}

impl Ingress {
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
