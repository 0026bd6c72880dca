//! The schemas of all kinds: Kubernetes' own OpenAPI documents. Clients read them (`openapi`), strategic
//! merge patches follow them (`model`), and clients' objects are checked against them (`check`, `decode`).
//!
//! `openapi/regenerate` extracts the schemas from published packages into `openapi/`. `build.rs` compresses
//! them into the binary, which inflates them on first use.

mod check;
mod complete;
mod custom;
mod decode;
mod definition;
mod model;
mod openapi;
mod structural;

pub use check::{Check, check, metadata_type_error, prune};
pub use complete::complete;
pub use custom::custom_schema;
pub use decode::encode_error;
pub use model::{SchemaNode, Type};
pub use openapi::{
    Document, Published, V2_PROTOBUF, custom_document, custom_v2_document, custom_v2_protobuf, document,
    index, v2_document, v2_protobuf,
};
pub use structural::structural_schema;
pub use svcnet_model::json::decode;

use std::io::Read;

use flate2::read::GzDecoder;

/// The definitions of one group version.
struct Source {
    group: &'static str,
    version: &'static str,
    /// Gzipped JSON: a schema per name.
    definitions: &'static [u8],
    /// The version in `definitions`, if this is an older one with the same fields.
    derived_from: Option<&'static str>,
}

macro_rules! source {
    ($group:literal, $version:literal, $file:literal) => {
        Source {
            group: $group,
            version: $version,
            definitions: include_bytes!(concat!(env!("OUT_DIR"), "/", $file, ".json.gz")),
            derived_from: None,
        }
    };
}

const GATEWAY: Source = source!("gateway.networking.k8s.io", "v1", "gateway.networking.k8s.io.v1");

static SOURCES: [Source; 25] = [
    source!("", "v1", "core.v1"),
    source!("discovery.k8s.io", "v1", "discovery.k8s.io.v1"),
    source!("coordination.k8s.io", "v1", "coordination.k8s.io.v1"),
    source!("networking.k8s.io", "v1", "networking.k8s.io.v1"),
    source!("events.k8s.io", "v1", "events.k8s.io.v1"),
    source!("node.k8s.io", "v1", "node.k8s.io.v1"),
    source!("storage.k8s.io", "v1", "storage.k8s.io.v1"),
    source!("apps", "v1", "apps.v1"),
    source!("batch", "v1", "batch.v1"),
    source!("policy", "v1", "policy.v1"),
    source!("autoscaling", "v2", "autoscaling.v2"),
    source!("autoscaling", "v1", "autoscaling.v1"),
    source!("rbac.authorization.k8s.io", "v1", "rbac.authorization.k8s.io.v1"),
    source!("scheduling.k8s.io", "v1", "scheduling.k8s.io.v1"),
    source!("apiextensions.k8s.io", "v1", "apiextensions.k8s.io.v1"),
    source!(
        "admissionregistration.k8s.io",
        "v1",
        "admissionregistration.k8s.io.v1"
    ),
    source!("apiregistration.k8s.io", "v1", "apiregistration.k8s.io.v1"),
    source!("certificates.k8s.io", "v1", "certificates.k8s.io.v1"),
    source!("metallb.io", "v1beta1", "metallb.io.v1beta1"),
    source!("metallb.io", "v1beta2", "metallb.io.v1beta2"),
    GATEWAY,
    GATEWAY.older_version("v1beta1"),
    GATEWAY.older_version("v1alpha2"),
    source!("authentication.k8s.io", "v1", "authentication.k8s.io.v1"),
    source!("authorization.k8s.io", "v1", "authorization.k8s.io.v1"),
];

impl Source {
    const fn older_version(self, version: &'static str) -> Self {
        Self {
            version,
            derived_from: Some(self.version),
            ..self
        }
    }

    fn inflate(&self) -> Vec<u8> {
        let definitions = inflate(self.definitions);
        let Some(newer) = self.derived_from else {
            return definitions;
        };

        // Replace the version in the definitions' names and in their `x-kubernetes-group-version-kind`.
        let older = self.version;
        String::from_utf8_lossy(&definitions)
            .replace(
                &format!("io.k8s.networking.gateway.{newer}."),
                &format!("io.k8s.networking.gateway.{older}."),
            )
            .replace(
                &format!("\"version\":\"{newer}\"}}]"),
                &format!("\"version\":\"{older}\"}}]"),
            )
            .into_bytes()
    }
}

#[expect(
    clippy::expect_used,
    reason = "the input is part of the binary, or was compressed by this process"
)]
fn inflate(compressed: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    GzDecoder::new(compressed)
        .read_to_end(&mut plain)
        .expect("invariant: own data inflates");
    plain
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::registry::{group_versions, kinds};

    #[test]
    fn every_kind_and_group_version_is_described() {
        for kind in kinds() {
            let root = SchemaNode::root(kind).unwrap();
            assert!(
                root.property("metadata")
                    .and_then(|m| m.property("labels"))
                    .is_some(),
                "{}",
                kind.kind
            );
            assert_eq!(root.property("status").is_some(), kind.status, "{}", kind.kind);
        }

        for gv in group_versions() {
            assert!(
                SOURCES
                    .iter()
                    .any(|s| s.group == gv.group && s.version == gv.version),
                "{gv:?}"
            );
        }

        // Two more groups have reviews only.
        assert_eq!(SOURCES.len(), group_versions().len() + 2);
    }

    /// Catches manual changes.
    #[test]
    fn schemas_are_as_generated() {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("openapi");
        let sums = std::fs::read_to_string(folder.join("SHA256SUMS")).unwrap();
        let generated = SOURCES.iter().filter(|source| source.derived_from.is_none());
        assert_eq!(sums.lines().count(), generated.count());

        for line in sums.lines() {
            let (sum, name) = line.split_once("  ").unwrap();
            let text = std::fs::read(folder.join(name)).unwrap();
            let actual: String = Sha256::digest(&text).iter().map(|b| format!("{b:02x}")).collect();
            assert_eq!(actual, sum, "{name}: run pkg/base/api/openapi/regenerate");
        }
    }
}
