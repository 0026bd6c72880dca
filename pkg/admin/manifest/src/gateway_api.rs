//! The kinds of the Gateway API, for clusters without them.

use std::io::{self, Read as _};

use flate2::read::GzDecoder;
use svcnet_api::gateway::GROUP;
use svcnet_api::registry::kinds;

/// The upstream CRDs: `standard-install.yaml` from a release of kubernetes-sigs/gateway-api (Apache-2.0).
static DEFINITIONS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/gateway-api.yaml.gz"));

/// The names of the definitions that svcnet serves, as in `gateways.gateway.networking.k8s.io`.
pub(crate) fn names() -> impl Iterator<Item = String> {
    // Older versions of a kind are in the same definition.
    kinds()
        .iter()
        .filter(|kind| kind.group == GROUP && kind.stored_version.is_none())
        .map(|kind| format!("{}.{GROUP}", kind.plural))
}

/// The YAML documents with these names.
pub(crate) fn definitions(names: &[String]) -> io::Result<Vec<String>> {
    let mut text = String::new();
    GzDecoder::new(DEFINITIONS).read_to_string(&mut text)?;

    let mut documents = Vec::new();
    for document in text.split("---\n") {
        if names
            .iter()
            .any(|name| document.contains(&format!("\n  name: {name}\n")))
        {
            documents.push(document.to_string());
        }
    }
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_release_defines_every_kind_that_is_served() {
        let names: Vec<String> = names().collect();
        assert_eq!(names.len(), 10, "{names:?}");

        let documents = definitions(&names).unwrap();
        assert_eq!(documents.len(), names.len());
        for document in &documents {
            let definition: Value = serde_saphyr::from_str(document).unwrap();
            assert_eq!(definition["kind"], "CustomResourceDefinition");
            // `kubectl apply` keeps a copy in an annotation, which Kubernetes limits to 256 KiB.
            assert!(definition.to_string().len() < 256 << 10);
        }

        assert!(definitions(&[]).unwrap().is_empty());
    }
}
