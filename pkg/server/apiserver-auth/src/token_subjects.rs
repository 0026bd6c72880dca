//! The fields that a token check reads of the ServiceAccount, Pod, Secret or Node that the token is bound to.
//!
//! The check precedes the limits of a request, and a tenant can make these objects large. So they are never
//! decoded as a whole, and a large one is read once for each revision.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use svcnet_store::{Entry, Key};
use svcnet_sync::Mutex;

use super::node::MARKERS;

/// Objects of at most this many bytes are parsed for each check instead of being cached.
const SMALL_BYTES_MAX: usize = 16 << 10;
const CACHED_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct TokenSubjects {
    /// The summaries of large objects, each with the revision that it was read from.
    cache: Mutex<HashMap<Key, (u64, Arc<Value>)>>,
}

#[derive(Deserialize)]
struct Subject {
    metadata: Metadata,
    spec: Option<Spec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: Option<String>,
    uid: Option<String>,
    deletion_timestamp: Option<String>,
    annotations: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
    service_account: Option<String>,
    service_account_name: Option<String>,
}

impl TokenSubjects {
    /// The object reduced to the fields that a token check reads, or `None` if it cannot be decoded.
    pub fn read(&self, key: Key, entry: &Entry) -> Option<Arc<Value>> {
        if entry.value.len() <= SMALL_BYTES_MAX {
            return summarize(&entry.value);
        }
        if let Some((revision, summary)) = self.cache.lock().get(&key)
            && *revision == entry.revision
        {
            return Some(summary.clone());
        }

        let summary = summarize(&entry.value)?;
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(key, (entry.revision, summary.clone()));
        Some(summary)
    }
}

fn summarize(stored: &[u8]) -> Option<Arc<Value>> {
    let Subject { metadata, spec } = serde_json::from_slice(stored).ok()?;
    let spec = spec.unwrap_or_default();
    let annotations = metadata.annotations.unwrap_or_default();
    let markers: BTreeMap<&str, &str> = MARKERS
        .iter()
        .filter(|marker| annotations.contains_key(**marker))
        .map(|marker| (*marker, ""))
        .collect();

    Some(Arc::new(json!({
        "metadata": {
            "name": metadata.name,
            "uid": metadata.uid,
            "deletionTimestamp": metadata.deletion_timestamp,
            "annotations": markers,
        },
        "spec": {
            "nodeName": spec.node_name,
            "serviceAccount": spec.service_account,
            "serviceAccountName": spec.service_account_name,
        },
    })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::has_identity;

    #[test]
    fn a_summary_keeps_what_decides_about_a_pods_identity() {
        let mut pod = json!({
            "metadata": {"name": "a", "uid": "1", "annotations": {"other": "x"}},
            "spec": {"serviceAccount": "default", "nodeName": "n1", "containers": [{"name": "a"}]},
        });
        let summary = summarize(pod.to_string().as_bytes()).unwrap();

        assert!(has_identity(&summary));
        assert_eq!(summary["spec"]["nodeName"], "n1");
        assert!(summary["spec"]["containers"].is_null());

        for marker in MARKERS {
            pod["metadata"]["annotations"] = json!({marker: "true"});
            assert!(!has_identity(&summarize(pod.to_string().as_bytes()).unwrap()));
        }
    }
}
