//! Deployments with a Service each, created and deleted one after the other, as `kubectl` does with a folder.

use anyhow::Result;
use http::Method;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::api::{Api, until};
use super::kubelet::RunningPods;
use super::objects;

const REPLICAS: usize = 10;
const DEPLOYMENTS_PER_NAMESPACE: usize = 30;
/// Selects everything but the control plane's own objects.
const WORKLOAD_SELECTOR: &str =
    "fieldSelector=metadata.namespace%21%3Ddefault,metadata.namespace%21%3Dkube-system";
const APPS: &str = "/apis/apps/v1";
const CORE: &str = "/api/v1";
const DISCOVERY: &str = "/apis/discovery.k8s.io/v1";

pub(super) struct Workload {
    api: Api,
    deployments: Vec<DeploymentName>,
}

/// The name of a Deployment, and of its Service.
struct DeploymentName {
    namespace: String,
    name: String,
}

impl Workload {
    /// Creates the namespaces.
    pub(super) async fn prepare(api: Api, pods: usize) -> Result<Self> {
        let mut deployments = Vec::new();
        for number in 0..pods / REPLICAS {
            let namespace = format!("shop-{}", number / DEPLOYMENTS_PER_NAMESPACE);
            if number % DEPLOYMENTS_PER_NAMESPACE == 0 {
                let object =
                    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
                api.call(Method::POST, "/api/v1/namespaces", &object).await?;
            }
            deployments.push(DeploymentName {
                namespace,
                name: format!("web-{number}"),
            });
        }
        Ok(Self { api, deployments })
    }

    /// Returns when all pods run, and their Deployments and EndpointSlices report it.
    pub(super) async fn roll_out(&self, running: RunningPods) -> Result<()> {
        for DeploymentName { namespace, name } in &self.deployments {
            let path = format!("{APPS}/namespaces/{namespace}/deployments");
            self.api
                .call(Method::POST, &path, &objects::deployment(name, REPLICAS))
                .await?;
            let path = format!("{CORE}/namespaces/{namespace}/services");
            self.api
                .call(Method::POST, &path, &objects::service(name))
                .await?;
        }

        // Lists cost the server CPU time, so they wait for the kubelets.
        let pods = self.deployments.len() * REPLICAS;
        until("all pods run", async || Ok(running.count() >= pods)).await?;

        let path = format!("{DISCOVERY}/endpointslices?{WORKLOAD_SELECTOR}");
        until("all endpoints are ready", async || {
            let slices = self.api.list::<EndpointSlice>(&path).await?;
            let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
            Ok(endpoints.filter(|endpoint| is_ready(endpoint)).count() == pods)
        })
        .await?;

        let path = format!("{APPS}/deployments?{WORKLOAD_SELECTOR}");
        until("all Deployments are available", async || {
            let deployments = self.api.list::<Deployment>(&path).await?;
            Ok(deployments.iter().all(is_available))
        })
        .await
    }

    /// Returns when the dependents are gone too. The namespaces stay, and so do their Events.
    pub(super) async fn delete(&self, running: RunningPods) -> Result<()> {
        for DeploymentName { namespace, name } in &self.deployments {
            for (group, plural) in [(APPS, "deployments"), (CORE, "services")] {
                let path = format!("{group}/namespaces/{namespace}/{plural}/{name}");
                self.api.call(Method::DELETE, &path, &Value::Null).await?;
            }
        }

        until("all pods have stopped", async || Ok(running.count() == 0)).await?;
        for (group, plural) in [
            (CORE, "pods"),
            (APPS, "replicasets"),
            (DISCOVERY, "endpointslices"),
        ] {
            let path = format!("{group}/{plural}?{WORKLOAD_SELECTOR}&limit=1");
            until(&format!("all {plural} are gone"), async || {
                let remaining = self.api.list::<DynamicObject>(&path).await?;
                Ok(remaining.is_empty())
            })
            .await?;
        }
        Ok(())
    }

    /// Events outlive their subjects by an hour, so they would accumulate over repeated rollouts.
    pub(super) async fn delete_events(&self) -> Result<()> {
        for deployment in self.deployments.iter().step_by(DEPLOYMENTS_PER_NAMESPACE) {
            let path = format!("{CORE}/namespaces/{}/events", deployment.namespace);
            self.api.call(Method::DELETE, &path, &Value::Null).await?;
        }
        Ok(())
    }
}

fn is_ready(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.is_some_and(|conditions| conditions.ready == Some(true))
}

fn is_available(deployment: &Deployment) -> bool {
    let status = deployment.status.as_ref();
    let available = status.and_then(|status| status.available_replicas);
    available.is_some_and(|count| usize::try_from(count) == Ok(REPLICAS))
}
