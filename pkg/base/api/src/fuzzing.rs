//! Entry points for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`. No input may panic, and
//! accepted input must satisfy the parsers' invariants.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "panics are findings")]

use serde_json::Value;

use crate::Kind;
use crate::metallb::LegacyConfig;
use crate::registry::kinds;
use crate::selector::{FieldSelector, LabelSelector};

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// The kind with this plural. Other words select a kind too, so that no input is wasted.
fn kind_by_plural(word: &str) -> &'static Kind {
    let exact_match = kinds().iter().find(|kind| kind.plural == word);
    let sum: usize = word.bytes().map(usize::from).sum();
    exact_match.unwrap_or(&kinds()[sum % kinds().len()])
}

/// Lines: plural of a kind, an object in JSON, the selector.
pub fn selectors(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };

    let (kind, rest) = split_line(text);
    let (object, selector) = split_line(rest);
    let kind = kind_by_plural(kind);
    let object: Value = serde_json::from_str(object).unwrap_or_default();

    if let Ok(labels) = selector.parse::<LabelSelector>() {
        let reparsed = labels.to_string().parse::<LabelSelector>();
        assert_eq!(reparsed.as_ref(), Ok(&labels), "{labels}");
        assert!(!labels.is_everything() || labels.matches_object(&object));
    }

    if let Ok(fields) = FieldSelector::parse(selector, kind) {
        let reparsed = FieldSelector::parse(&fields.to_string(), kind);
        assert_eq!(reparsed.as_ref(), Ok(&fields), "{fields}");

        if let Some(name) = fields.required("metadata.name")
            && fields.matches(&object)
        {
            let actual = object["metadata"]["name"].as_str().unwrap_or_default();
            assert_eq!(actual, name);
        }
    }
}

/// MetalLB's old configuration: YAML from a ConfigMap.
pub fn metallb(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data) {
        _ = LegacyConfig::parse(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        for (target, run) in [("selectors", selectors as fn(&[u8])), ("metallb", metallb)] {
            over_seeds(target, run);
        }
    }
}
