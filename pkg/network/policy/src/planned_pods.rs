//! Lets `svcnet policy audit` evaluate a chart before its namespace exists: each workload is represented by
//! one pod.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_model::manifest;
use svcnet_model::read::pod;
use svcnet_model::types::{Pod, PodCidr};

use crate::manifests::{Manifests, Metadata};
use crate::model::{ObjectKey, Protocol};
use crate::view::{LABEL_NAME, PodFacts, View};

/// The state of a cluster, to which the planned objects are added.
pub struct Target<'a> {
    pub view: &'a mut View,
    /// The ports that pods declare.
    pub ports: &'a mut BTreeMap<ObjectKey, Vec<(Protocol, u16)>>,
    /// Planned pods get free addresses of these networks, for rules with an `ipBlock`.
    pub networks: &'a [PodCidr],
}

impl Target<'_> {
    /// Adds the namespaces of a manifest's policies that the cluster lacks, as `helm
    /// install --create-namespace` would, and their workloads. Returns the number of pods in each. `default`
    /// is the namespace of objects without one.
    pub fn add_new_namespaces(
        &mut self,
        manifests: &Manifests,
        text: &str,
        default: &str,
    ) -> anyhow::Result<BTreeMap<String, usize>> {
        let new: BTreeSet<&String> = manifests
            .policies
            .iter()
            .map(|(key, _)| &key.namespace)
            .filter(|name| !self.view.namespaces.contains_key(*name))
            .collect();

        let mut added = BTreeMap::new();
        for name in new {
            let labels = match manifests.namespaces.get(name) {
                Some(labels) => labels.clone(),
                None => [(LABEL_NAME.to_string(), name.clone())].into(),
            };
            self.view.namespaces.insert(name.clone(), labels);
            added.insert(name.clone(), 0);
        }

        let taken: HashSet<_> = self
            .view
            .pods
            .values()
            .flat_map(|facts| facts.addresses.clone())
            .collect();

        let is_ipv6 = self
            .networks
            .first()
            .map(|network| network.net().addr().is_ipv6());
        let mut free = self
            .networks
            .iter()
            .filter(|network| Some(network.net().addr().is_ipv6()) == is_ipv6)
            .flat_map(|network| network.net().hosts().skip(2))
            .filter(|address| !taken.contains(address));

        for object in manifest::parse(text)? {
            let Some(planned) = pod_of(object.kind(), &object.value, default) else {
                continue;
            };
            let key = ObjectKey::of(&planned.metadata);
            let Some(count) = added.get_mut(&key.namespace) else {
                continue;
            };
            let Some(address) = free.next() else { break };

            let facts = PodFacts {
                addresses: vec![address],
                ..PodFacts::of(&planned, "")
            };
            self.ports.insert(
                key.clone(),
                pod::ports(&planned)
                    .map(|port| (port.protocol, port.number))
                    .collect(),
            );
            self.view.pods.insert(key, facts);
            *count += 1;
        }

        Ok(added)
    }
}

/// An object or a template with a spec of this type.
#[derive(Deserialize)]
struct WithSpec<S> {
    spec: S,
}

#[derive(Deserialize)]
struct WorkloadSpec {
    template: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CronJobSpec {
    job_template: WithSpec<WorkloadSpec>,
}

/// The pod template of a workload. A Pod is its own template.
fn template_of(kind: &str, object: &Value) -> Option<Value> {
    let workload = match kind {
        "Pod" => return Some(object.clone()),
        "CronJob" => {
            WithSpec::<CronJobSpec>::deserialize(object)
                .ok()?
                .spec
                .job_template
        }
        _ => WithSpec::<WorkloadSpec>::deserialize(object).ok()?,
    };
    Some(workload.spec.template)
}

/// A pod with the name of its workload. Policies do not apply to pods on the host's network.
fn pod_of(kind: &str, object: &Value, default: &str) -> Option<Pod> {
    let template = template_of(kind, object)?;
    let WithSpec { spec } = WithSpec::<Value>::deserialize(&template).ok()?;
    let metadata = Metadata::of(object);
    let name = metadata.name?;
    let planned = json!({
        "metadata": {
            "name": name,
            "namespace": metadata.namespace.as_deref().unwrap_or(default),
            "labels": Metadata::of(&template).labels,
        },
        "spec": spec,
    });

    // Decode from text, as everywhere else: another source would add a second decoder to the binary.
    let text = planned.to_string();
    serde_json::from_str(&text)
        .ok()
        .filter(|planned| !pod::is_on_host_network(planned))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{audit, manifests};

    const CHART: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: back}
spec:
  template:
    metadata:
      labels: {app: back}
    spec:
      containers:
      - name: c
        ports: [{containerPort: 80}]
---
apiVersion: v1
kind: Pod
metadata:
  name: front
  labels: {app: front}
spec:
  containers: [{name: c}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup}
spec:
  jobTemplate:
    spec:
      template:
        spec:
          containers: [{name: c}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: back}
spec:
  podSelector:
    matchLabels: {app: back}
  ingress:
  - from:
    - podSelector:
        matchLabels: {app: front}
";

    #[test]
    fn a_chart_is_audited_before_its_namespace_exists() {
        let mut before = View::default();
        let mut ports = BTreeMap::new();
        let manifests = manifests::read(CHART, "shop").unwrap();
        let mut target = Target {
            view: &mut before,
            ports: &mut ports,
            networks: &["10.244.0.0/24".parse().unwrap()],
        };

        let added = target.add_new_namespaces(&manifests, CHART, "shop").unwrap();
        assert_eq!(added, [("shop".to_string(), 3)].into());

        // The pods of an existing namespace are known.
        assert_eq!(
            target.add_new_namespaces(&manifests, CHART, "shop").unwrap(),
            BTreeMap::new()
        );

        let mut after = before.clone();
        manifests.apply_to(&mut after).unwrap();
        let denied: Vec<String> = audit::pairs(&before, &after, &ports)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(denied, ["shop/backup -> shop/back tcp 80: ingress of shop/back"]);
    }
}
