//! Builds the [`Kind`] of a version of a definition.
//!
//! Requests, watches and indexes refer to kinds by static references, so a kind is never freed. Equal kinds
//! are allocated once: reinstalling an operator costs nothing, and each new name about 550 bytes.

use std::collections::HashMap;
use std::mem::MaybeUninit;

use serde_json::json;
use sha2::{Digest as _, Sha256};
use svcnet_api::Kind;
use svcnet_api::kind::Defined;
use svcnet_crd::definition::{Definition, Version};

/// The size of an arena's first block. Each further one is twice as large, up to `BLOCK_BYTES_MAX`.
const BLOCK_BYTES_MIN: usize = 4 << 10;
const BLOCK_BYTES_MAX: usize = 256 << 10;

/// The number of recent strings that are searched for a substring to share. It bounds the work for a long
/// list of short names.
const RECENT_MAX: usize = 4;

/// The first half of a SHA-256 digest.
type Digest = [u8; 16];

#[derive(Debug, Default)]
pub(super) struct Interner {
    /// The kinds, by a digest of all their properties.
    by_digest: HashMap<Digest, &'static Kind>,
    kinds: Arena<MaybeUninit<Kind>>,
    text: Arena<u8>,
    /// The first strings of the kind that was built last. Most strings of a kind are part of another.
    recent: Vec<&'static str>,
}

/// Memory that is never freed. Separate allocations would keep pages all over the heap resident.
#[derive(Debug)]
struct Arena<T: 'static> {
    /// The unused rest of the current block.
    unused: &'static mut [T],
    next_block_bytes: usize,
}

impl Interner {
    /// Keeps a definition's name forever. Call it once for each name.
    pub(super) fn name(&mut self, name: &str) -> &'static str {
        self.text(name)
    }

    pub(super) fn kind(&mut self, definition: &Definition, version: &Version) -> &'static Kind {
        let digest = digest(definition, version);
        if let Some(kind) = self.by_digest.get(&digest) {
            return kind;
        }

        // The name contains the plural and the group.
        self.recent.clear();
        self.text(&definition.name);

        let names = &definition.accepted;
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
        kind.scales = version.scale.is_some();
        kind.selectable_fields = self.list(&version.selectable_fields);
        kind.deprecated = version.deprecation.as_ref().map(|warning| self.text(warning));

        let slots = self.kinds.take(1, MaybeUninit::uninit);
        let kind = slots[0].write(kind);
        self.by_digest.insert(digest, kind);
        kind
    }

    fn text(&mut self, text: &str) -> &'static str {
        for &recent in &self.recent {
            if let Some(start) = recent.find(text) {
                return &recent[start..start + text.len()];
            }
        }

        let copy = self.text.take(text.len(), u8::default);
        copy.copy_from_slice(text.as_bytes());
        let copy = std::str::from_utf8(copy).unwrap_or_default();
        if self.recent.len() < RECENT_MAX {
            self.recent.push(copy);
        }
        copy
    }

    fn list(&mut self, texts: &[String]) -> &'static [&'static str] {
        Vec::leak(texts.iter().map(|item| self.text(item)).collect())
    }
}

fn digest(definition: &Definition, version: &Version) -> Digest {
    let names = &definition.accepted;
    let properties = json!({
        "name": definition.name,
        "namespaced": definition.namespaced,
        "plural": names.plural,
        "singular": names.singular,
        "kind": names.kind,
        "listKind": names.list_kind,
        "shortNames": names.short_names,
        "categories": names.categories,
        "version": version.name,
        "status": version.status,
        "scale": version.scale.is_some(),
        "deprecation": version.deprecation,
        "selectableFields": version.selectable_fields,
    });

    let whole = Sha256::digest(properties.to_string());
    std::array::from_fn(|index| whole[index])
}

impl<T> Default for Arena<T> {
    fn default() -> Self {
        Self {
            unused: &mut [],
            next_block_bytes: BLOCK_BYTES_MIN,
        }
    }
}

impl<T> Arena<T> {
    /// `fill` initializes the elements of a new block.
    fn take(&mut self, count: usize, fill: impl Fn() -> T) -> &'static mut [T] {
        if self.unused.len() < count {
            let block_len = count.max(self.next_block_bytes / size_of::<T>());
            self.unused = Vec::leak((0..block_len).map(|_| fill()).collect());
            self.next_block_bytes = BLOCK_BYTES_MAX.min(2 * self.next_block_bytes);
        }

        let (taken, rest) = std::mem::take(&mut self.unused).split_at_mut(count);
        self.unused = rest;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_keep_their_contents_across_blocks() {
        let mut interner = Interner::default();
        let names: Vec<String> = (0..300).map(|number| "ü".repeat(number * 30)).collect();

        let copies: Vec<&str> = names.iter().map(|name| interner.text(name)).collect();

        assert_eq!(copies, names);
    }

    #[test]
    fn a_part_of_a_recent_string_is_not_copied() {
        let mut interner = Interner::default();
        let name = interner.text("widgets.example.com");

        assert!(std::ptr::eq(interner.text("widget"), &name[..6]));
        assert!(std::ptr::eq(interner.text("example.com"), &name[8..]));
    }
}
