//! Builds the [`Kind`] of a version of a definition.
//!
//! Requests, watches and indexes refer to kinds by static references, so a kind is never freed. Equal kinds are
//! allocated once: reinstalling an operator costs nothing, and each new name about 600 bytes.

use std::collections::HashMap;
use std::sync::OnceLock;

use sha2::{Digest as _, Sha256};
use svcnet_api::Kind;
use svcnet_api::kind::Defined;
use svcnet_crd::definition::{Definition, Version};

const KINDS_PER_BLOCK: usize = 32;
const TEXT_BLOCK_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Interner {
    /// By a digest of all their properties.
    kinds: HashMap<[u8; 32], &'static Kind>,
    arena: Arena,
}

/// The unused rest of the current blocks. Separate allocations would keep pages all over the heap resident.
#[derive(Debug, Default)]
struct Arena {
    kinds: &'static [OnceLock<Kind>],
    text: &'static mut [u8],
}

impl Interner {
    /// Keeps a copy of a definition's name forever. Call it once for each name.
    pub(super) fn name(&mut self, name: &str) -> &'static str {
        self.arena.text(name)
    }

    pub(super) fn kind(&mut self, definition: &Definition, version: &Version) -> &'static Kind {
        let names = &definition.accepted;
        let scales = version.scale.is_some();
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
            list_kind: self.arena.text(&names.list_kind),
        });
        kind.group = self.arena.text(&definition.group);
        kind.version = self.arena.text(&version.name);
        kind.kind = self.arena.text(&names.kind);
        kind.plural = self.arena.text(&definition.names.plural);
        kind.singular = self.arena.text(&names.singular);
        kind.short_names = self.arena.list(&names.short_names);
        kind.categories = self.arena.list(&names.categories);
        kind.namespaced = definition.namespaced;
        kind.status = version.status;
        kind.scales = scales;
        kind.selectable_fields = self.arena.list(&version.selectable_fields);
        kind.deprecated = version
            .deprecation
            .as_ref()
            .map(|warning| self.arena.text(warning));

        let kind = self.arena.kind(kind);
        self.kinds.insert(digest, kind);
        kind
    }
}

impl Arena {
    fn kind(&mut self, kind: Kind) -> &'static Kind {
        if self.kinds.is_empty() {
            self.kinds = Vec::leak((0..KINDS_PER_BLOCK).map(|_| OnceLock::new()).collect());
        }

        let (slot, rest) = self.kinds.split_at(1);
        self.kinds = rest;
        slot[0].get_or_init(|| kind)
    }

    fn text(&mut self, text: &str) -> &'static str {
        if self.text.len() < text.len() {
            self.text = Vec::leak(vec![0; text.len().max(TEXT_BLOCK_BYTES)]);
        }

        let (copy, rest) = std::mem::take(&mut self.text).split_at_mut(text.len());
        self.text = rest;
        copy.copy_from_slice(text.as_bytes());
        std::str::from_utf8(copy).unwrap_or_default()
    }

    fn list(&mut self, texts: &[String]) -> &'static [&'static str] {
        Vec::leak(texts.iter().map(|item| self.text(item)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_keep_their_contents_across_blocks() {
        let mut arena = Arena::default();
        let names: Vec<String> = (0..100).map(|number| "ü".repeat(number * 30)).collect();

        let mut kinds = Vec::new();
        for name in &names {
            let list_kind = arena.text(name);
            kinds.push(arena.kind(Kind::custom(Defined { list_kind })));
        }

        for (kind, name) in kinds.iter().zip(&names) {
            assert_eq!(kind.defined.as_ref().unwrap().list_kind, name);
        }
    }
}
