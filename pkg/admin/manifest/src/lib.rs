//! Manifests that install svcnet in another Kubernetes cluster.
//!
//! [`Request`] has the user's settings, and [`Cluster`] those that the cluster reports. [`Settings`] are
//! derived from both, and [`render`] turns them into objects; neither does any I/O.

mod access;
mod agent;
mod cluster;
mod compat;
mod controller;
mod crds;
mod distribution;
mod gateway_api;
mod ingress;
mod meta;
mod pods;
mod replaced;
mod request;
mod role;
mod settings;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use serde::Serialize;
use svcnet_api::wellknown::{LEASE_INGRESS, LEASE_LOADBALANCER, NAMESPACE_METALLB, NAMESPACE_SYSTEM};

pub use cluster::Cluster;
pub use compat::*;
pub use distribution::Distribution;
pub use request::{ImageRef, Request, ServerUrl};
pub use role::Roles;
pub use settings::{Problem, Settings};

use meta::{NAMESPACE, object_meta};
use role::Role;

/// The YAML documents of a manifest.
#[derive(Default)]
struct Documents {
    text: String,
}

impl Documents {
    fn add(&mut self, object: &impl Serialize) -> anyhow::Result<()> {
        // YAML serialization generates much code for each type, so all objects are converted to one type
        // first.
        let object = serde_json::to_value(object)?;
        let yaml = serde_saphyr::to_string(&object)?;
        self.add_yaml(&yaml);
        Ok(())
    }

    fn add_yaml(&mut self, document: &str) {
        self.text += "---\n";
        self.text += document;
    }

    fn add_account(&mut self, name: &str) -> anyhow::Result<()> {
        self.add(&ServiceAccount {
            metadata: object_meta(name, Some(NAMESPACE)),
            ..ServiceAccount::default()
        })
    }

    fn add_ingress(&mut self, settings: &Settings) -> anyhow::Result<()> {
        if settings.creates_ingress_namespace {
            self.add(&ingress::namespace())?;
        }
        if settings.creates_ingress_class {
            self.add(&ingress::class())?;
        }
        self.add(&ingress::service())
    }
}

/// Renders a manifest for `kubectl apply`, with dependencies first.
pub fn render(settings: &Settings) -> anyhow::Result<String> {
    let mut documents = Documents::default();
    documents.add(&namespace())?;

    if settings.creates_metallb_namespace {
        documents.add(&Namespace {
            metadata: object_meta(NAMESPACE_METALLB, None),
            ..Namespace::default()
        })?;
    }

    for definition in crds::definitions(&settings.crds) {
        documents.add(&definition)?;
    }
    for definition in gateway_api::definitions(&settings.crds)? {
        documents.add_yaml(&definition);
    }

    if settings.roles.has(Role::Ingress) {
        documents.add_ingress(settings)?;
    }

    let config_map = pods::config_map(settings)?;
    documents.add(&config_map)?;

    if settings.roles.has_agent() {
        let (role, binding) = access::agent_cluster_role(agent::NAME, &settings.roles);
        documents.add_account(agent::NAME)?;
        documents.add(&role)?;
        documents.add(&binding)?;

        if settings.roles.has(Role::Ingress) {
            let pod_access = access::legacy_pod_role(agent::NAME, meta::NAMESPACE_NGINX);
            let lease_access = access::lease_role(agent::NAME, NAMESPACE_SYSTEM, LEASE_INGRESS);
            for (role, binding) in [pod_access, lease_access] {
                documents.add(&role)?;
                documents.add(&binding)?;
            }
        }
        documents.add(&agent::daemon_set(settings))?;
    }

    if settings.roles.has(Role::Controller) {
        let (role, binding) = access::controller_cluster_role(controller::NAME);
        documents.add_account(controller::NAME)?;
        documents.add(&role)?;
        documents.add(&binding)?;

        let (role, binding) = access::lease_role(controller::NAME, NAMESPACE_SYSTEM, LEASE_LOADBALANCER);
        documents.add(&role)?;
        documents.add(&binding)?;
        documents.add(&controller::deployment(settings))?;
    }

    Ok(documents.text)
}

/// svcnet's own namespace. It admits privileged pods, which clusters may forbid elsewhere.
fn namespace() -> Namespace {
    let privileged = (
        "pod-security.kubernetes.io/enforce".to_string(),
        "privileged".to_string(),
    );
    let mut namespace = Namespace {
        metadata: object_meta(NAMESPACE, None),
        ..Namespace::default()
    };
    namespace.metadata.labels = Some(BTreeMap::from([privileged]));
    namespace
}
