//! Builds the [`Kind`] of a version of a definition.
//!
//! Requests, watches and indexes refer to kinds by static references, so a kind is never freed. Equal kinds are
//! allocated once: reinstalling an operator costs nothing, and each new name about 600 bytes.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};
use svcnet_api::Kind;
use svcnet_api::kind::Defined;
use svcnet_crd::definition::{Definition, Version};

#[derive(Debug, Default)]
pub(super) struct Interner {
    /// By a digest of all their properties.
    kinds: BTreeMap<[u8; 32], &'static Kind>,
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
        let digest: [u8; 32] = Sha256::digest(description).into();
        if let Some(kind) = self.kinds.get(&digest) {
            return kind;
        }

        let mut kind = Kind::custom(Defined {
            list_kind: text(&names.list_kind),
        });
        kind.group = text(&definition.group);
        kind.version = text(&version.name);
        kind.kind = text(&names.kind);
        kind.plural = text(&definition.names.plural);
        kind.singular = text(&names.singular);
        kind.short_names = list(&names.short_names);
        kind.categories = list(&names.categories);
        kind.namespaced = definition.namespaced;
        kind.status = version.status;
        kind.scales = scales;
        kind.selectable_fields = list(&version.selectable_fields);
        kind.deprecated = version.deprecation.as_ref().map(|warning| text(warning));

        let kind = Box::leak(Box::new(kind));
        self.kinds.insert(digest, kind);
        kind
    }
}

fn text(text: &str) -> &'static str {
    Box::leak(text.into())
}

fn list(texts: &[String]) -> &'static [&'static str] {
    Vec::leak(texts.iter().map(|item| text(item)).collect())
}
