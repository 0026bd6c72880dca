//! Builds the [`Kind`] of a version of a definition.
//!
//! Requests, watches and indexes refer to kinds by static references, so a kind is never freed. Equal kinds are
//! allocated once: reinstalling an operator costs nothing, and each new name a few hundred bytes.

use std::collections::{HashMap, HashSet};

use svcnet_api::Kind;
use svcnet_api::kind::Defined;
use svcnet_crd::definition::{Definition, Version};

#[derive(Debug, Default)]
pub(super) struct Interner {
    texts: HashSet<&'static str>,
    /// By a description of all their properties.
    kinds: HashMap<String, &'static Kind>,
}

impl Interner {
    pub(super) fn kind(&mut self, definition: &Definition, version: &Version) -> &'static Kind {
        let (names, scales) = (&definition.accepted, version.scale.is_some());
        let of_version = (
            &version.name,
            version.status,
            scales,
            &version.deprecation,
            &version.selectable_fields,
        );
        let description = format!(
            "{} {} {names:?} {of_version:?}",
            definition.name, definition.namespaced
        );
        if let Some(kind) = self.kinds.get(&description) {
            return kind;
        }

        let mut kind = Kind::custom(Defined {
            list_kind: self.text(&names.list_kind),
        });
        kind.group = self.text(&definition.group);
        kind.version = self.text(&version.name);
        kind.kind = self.text(&names.kind);
        kind.plural = self.text(&definition.names.plural);
        kind.singular = self.text(&names.singular);
        kind.short_names = self.list(&names.short_names);
        kind.categories = self.list(&names.categories);
        kind.namespaced = definition.namespaced;
        kind.status = version.status;
        kind.scales = scales;
        kind.selectable_fields = self.list(&version.selectable_fields);
        kind.deprecated = version.deprecation.as_ref().map(|warning| self.text(warning));

        let kind = Box::leak(Box::new(kind));
        self.kinds.insert(description, kind);
        kind
    }

    fn text(&mut self, text: &str) -> &'static str {
        if let Some(known) = self.texts.get(text) {
            return known;
        }
        let leaked = Box::leak(Box::<str>::from(text));
        self.texts.insert(leaked);
        leaked
    }

    fn list(&mut self, texts: &[String]) -> &'static [&'static str] {
        Vec::leak(texts.iter().map(|text| self.text(text)).collect())
    }
}
