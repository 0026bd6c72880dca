//! Reads the policies and namespaces of manifests.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde::Deserialize;
use serde_json::Value;
use svcnet_api::manifest;
use svcnet_api::{ApiError, Kind, cluster_policy, registry, schema};

pub use crate::compat::manifests::*;
use crate::model::{ObjectKey, ParseError, Policy};
use crate::tiers::ClusterPolicy;
use crate::view::{LABEL_NAME, Labels, View};

const VERSION: &str = "networking.k8s.io/v1";
const KIND: &str = "NetworkPolicy";

#[derive(Debug, Default)]
pub struct Manifests {
    pub policies: Vec<(ObjectKey, Policy)>,
    pub namespaces: BTreeMap<String, BTreeMap<String, String>>,
    /// The number of objects of other kinds.
    pub skipped: BTreeMap<String, usize>,
}

/// The metadata of an object of any kind, or of a pod template.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    pub(crate) name: Option<String>,
    pub(crate) namespace: Option<String>,
    /// The labels, which may be invalid.
    pub(crate) labels: Value,
}

impl Metadata {
    pub(crate) fn of(object: &Value) -> Self {
        #[derive(Default, Deserialize)]
        struct Object {
            metadata: Metadata,
        }

        Object::deserialize(object).unwrap_or_default().metadata
    }
}

/// Reads a manifest, and fails where `kubectl apply` would. `namespace` is the default for policies.
pub fn read(text: &str, namespace: &str) -> anyhow::Result<Manifests> {
    let mut manifests = Manifests::default();
    for object in manifest::objects(text)? {
        let version = object.api_version().to_string();
        let kind = object.kind().to_string();
        let group = version.split('/').next().unwrap_or_default();
        let known = registry::by_kind(&version, &kind);

        match (known, kind.as_str()) {
            (Some(known), KIND) => {
                let value = object.check(known, namespace)?;
                manifests.policies.push(policy(known, &value)?);
            }
            (Some(known), "Namespace") => {
                let value = object.check(known, "")?;
                let metadata = Metadata::of(&value);
                let name = metadata.name.unwrap_or_default();
                let mut labels = Labels::deserialize(&metadata.labels).unwrap_or_default();
                labels.insert(LABEL_NAME.to_string(), name.clone());
                manifests.namespaces.insert(name, labels);
            }
            _ if kind.eq_ignore_ascii_case(KIND) && ["networking.k8s.io", "extensions"].contains(&group) => {
                bail!(
                    "no matches for kind \"{kind}\" in version \"{version}\": NetworkPolicies are of \
                     version {VERSION}"
                );
            }
            _ if kind == cluster_policy::KIND && group == cluster_policy::GROUP => {}
            _ => *manifests.skipped.entry(kind).or_default() += 1,
        }
    }

    Ok(manifests)
}

/// Reads the ClusterNetworkPolicies of a manifest, by name. Fails if one is invalid.
pub fn read_cluster_policies(text: &str) -> anyhow::Result<BTreeMap<String, ClusterPolicy>> {
    use cluster_policy::{GROUP, KIND, VERSION};

    let mut policies = BTreeMap::new();
    for object in manifest::objects(text)? {
        let Some((GROUP, version)) = object.api_version().split_once('/') else {
            continue;
        };
        if object.kind() != KIND {
            continue;
        }

        let name = Metadata::of(&object.value).name.unwrap_or_default();
        if version != VERSION {
            bail!("the {KIND} {name}: svcnet supports only the version {GROUP}/{VERSION}");
        }
        let policy = ClusterPolicy::parse(&object.value);
        if let Some(problem) = policy.problems.first() {
            bail!("the {KIND} {name}: {problem}");
        }
        policies.insert(name, policy);
    }

    Ok(policies)
}

fn policy(kind: &Kind, value: &Value) -> anyhow::Result<(ObjectKey, Policy)> {
    let metadata = Metadata::of(value);
    let key = ObjectKey::new(
        metadata.namespace.unwrap_or_default(),
        metadata.name.unwrap_or_default(),
    );
    let object =
        NetworkPolicy::deserialize(value).map_err(|error| schema::encode_error(kind, &error.to_string()))?;

    // The API server accepts some invalid policies, which are rejected here.
    let (policy, problems) =
        Policy::parse(&key.namespace, &object).map_err(|problem| invalid_policy(&key, &problem))?;
    match problems.first() {
        Some(problem) => Err(invalid_policy(&key, problem)),
        None => Ok((key, policy)),
    }
}

fn invalid_policy(key: &ObjectKey, problem: &ParseError) -> anyhow::Error {
    anyhow!("the NetworkPolicy {key}: {problem}")
}

impl Manifests {
    /// Updates the view as if the manifest had been applied.
    pub fn apply_to(self, view: &mut View) -> anyhow::Result<()> {
        view.namespaces.extend(self.namespaces);
        for (key, policy) in self.policies {
            if !view.namespaces.contains_key(&key.namespace)
                && let Some(kind) = registry::by_kind("v1", "Namespace")
            {
                return Err(ApiError::not_found(kind, &key.namespace).into());
            }
            view.policies.insert(key, policy);
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHART: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: shop}}
---
apiVersion: v1
kind: Service
metadata: {name: back}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: back, namespace: shop}
spec: {podSelector: {matchLabels: {app: back}}, ingress: []}
";

    #[test]
    fn a_chart_is_audited_with_its_namespaces() {
        let manifests = read(CHART, "default").unwrap();
        let (key, _) = &manifests.policies[0];
        assert_eq!(*key, ObjectKey::new("shop", "back"));
        assert_eq!(manifests.skipped, [("Service".to_string(), 1)].into());
        assert_eq!(manifests.namespaces["shop"]["team"], "shop");

        let mut view = View::default();
        manifests.apply_to(&mut view).unwrap();
        assert_eq!(view.policies.len(), 1);
        assert_eq!(view.namespaces.len(), 1);
    }

    /// The error of reading a manifest and applying it to an empty cluster.
    fn error_of(text: &str) -> String {
        match read(text, "default") {
            Ok(manifests) => manifests.apply_to(&mut View::default()).unwrap_err().to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn errors_are_those_of_the_server() {
        let policy = "apiVersion: networking.k8s.io/v1\n\
                      kind: NetworkPolicy\n\
                      metadata: {name: a}\n\
                      spec: {podSelector: {}}\n";
        assert_eq!(error_of(policy), "namespaces \"default\" not found");

        let older = policy.replace("networking.k8s.io/v1", "extensions/v1beta1");
        assert!(
            error_of(&older)
                .starts_with("no matches for kind \"NetworkPolicy\" in version \"extensions/v1beta1\"")
        );

        assert!(
            error_of(&policy.replace("NetworkPolicy", "networkpolicy")).starts_with("no matches for kind")
        );
        assert!(error_of(&policy.replace("{name: a}", "{}")).contains("name or generateName is required"));
    }
}
