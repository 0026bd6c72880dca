//! Builds a separate table for each entrance. A table contains nothing of other entrances, so no lookup in it
//! can return their hosts, backends or certificates.

use std::collections::BTreeMap;
use std::sync::Arc;

use svcnet_model::types::ObjectKey;

use super::problem::Problem;
use super::{Builder, Desired, served_ingresses};
use crate::routing::table::Table;
use crate::view::View;

/// Builds the tables, and adds their Ingresses to `problems`.
pub(super) fn tables(
    view: &View,
    problems: &mut BTreeMap<ObjectKey, Vec<Problem>>,
) -> BTreeMap<String, Arc<Table>> {
    let mut tables = BTreeMap::new();
    for name in view.entrances() {
        let mut builder = Builder::new(view);
        builder.add_all(&served_ingresses(view, Some(name), view.ingresses.iter()));
        builder.table.names.extend(builder.names);
        builder.table.endpoints = Arc::new(builder.backends.addresses());

        problems.extend(builder.problems);
        tables.insert(name.to_string(), Arc::new(builder.table));
    }

    tables
}

impl Desired {
    /// The tables of all entrances: that of the default one, and then the others by name.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        std::iter::once(&self.table).chain(self.entrances.values())
    }

    /// The Ingresses that are served at the default entrance.
    pub(crate) fn at_default_entrance<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a ObjectKey> {
        self.problems.keys().filter(move |key| {
            let ingress = view.ingresses.get(key);
            ingress.is_some_and(|ingress| view.entrance(&ingress.class).is_none())
        })
    }
}
