//! Writes the addresses and Events of Ingresses, and the objects that clients of ingress-nginx expect. It runs with the
//! controllers; several may run at once, because all of them write the same. Under another API server it runs with the agents, of which
//! one writes.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::{Patch, PatchParams};
use kube::core::Request;
use kube::{Api, Resource};
use serde_json::{Value, json};
use svcnet_api::types::ObjectKey;
use svcnet_api::wellknown::{LEASE_INGRESS, NAMESPACE_SYSTEM};
use svcnet_runtime::events::{Notices, Recorder, reference};
use svcnet_runtime::{Component, Context, create, leader, lenient};
use svcnet_runtime::{Reconciler, SyncError, Trigger, if_any, reconcile};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::desired::Desired;
use crate::feed::Feed;
use crate::gateway;
use crate::gateway::forwards::{self, Forward};
use crate::gateway::publisher::AppliedObjects;
use crate::gateway::status::Addresses;
use crate::plan::{Operation, addresses, config_map, config_messages, plan};
use crate::pod::LABELS;
use crate::pod_endpoints::PodEndpoints;
use crate::serving_nodes::ServingNodes;
use crate::{CONTROLLER, NAMESPACE};

/// The source of the Events.
const COMPONENT: &str = "svcnet-ingress";

/// Objects that belong to ingress-nginx.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MissingObject {
    /// The namespace, the IngressClass and the GatewayClass.
    Class,
    /// The Service. Clusters without Ingresses keep the first address of their pool for other Services.
    Service,
    /// The GatewayClass alone, under another API server, where manifests cannot create it together with its kind.
    GatewayClass,
}

pub struct Publisher {
    feed: Feed,
    desired: Desired,
    nodes: ServingNodes,
    client: kube::Client,
    /// The Service whose addresses Ingresses get.
    service: ObjectKey,
    /// The objects of ingress-nginx that are still to be created.
    missing: Vec<MissingObject>,
    /// Another API server may get the kinds of the Gateway API later.
    tries_class: bool,
    /// Whether this agent writes, if one does it for all.
    leads: Option<watch::Receiver<bool>>,
    reported: BTreeSet<(ObjectKey, String)>,
    /// The Services and endpoints of Gateways.
    behind: AppliedObjects,
    pods: PodEndpoints,
    /// Those that the Service of the ingress has got, as last written.
    ports: Option<Vec<Value>>,
    recorder: Recorder,
    notices: Option<Notices>,
    component: Component,
    shutdown: CancellationToken,
}

impl Publisher {
    /// With `create`, also creates the missing namespace, class and Service of ingress-nginx; without it, only the
    /// GatewayClass. Ingresses get the addresses of `service`, by default of that Service.
    pub fn new(context: &Context, create: bool, service: Option<ObjectKey>) -> Self {
        let (recorder, notices) = Recorder::new(COMPONENT);
        Self {
            feed: Feed::subscribe(context, false),
            desired: Desired::default(),
            nodes: ServingNodes::subscribe(context, create),
            client: context.client.clone(),
            missing: match (create, &service) {
                (true, None) => vec![MissingObject::Class, MissingObject::Service],
                (true, Some(_)) => vec![MissingObject::Class],
                (false, _) => vec![MissingObject::GatewayClass],
            },
            tries_class: true,
            service: service.unwrap_or_else(|| ObjectKey::new(NAMESPACE, CONTROLLER)),
            leads: (!create).then(|| {
                let lease = ObjectKey::new(NAMESPACE_SYSTEM, LEASE_INGRESS);
                leader::elect(context, lease, ("the ingress status controller", COMPONENT))
            }),
            reported: BTreeSet::new(),
            behind: AppliedObjects::default(),
            pods: PodEndpoints::subscribe(context),
            ports: None,
            recorder,
            notices: Some(notices),
            component: context.health.component("ingress-status"),
            shutdown: context.shutdown.clone(),
        }
    }

    pub async fn run(mut self) -> Result<(), std::convert::Infallible> {
        let (component, shutdown) = (self.component.clone(), self.shutdown.clone());
        let events = self
            .notices
            .take()
            .map(|notices| notices.write(self.client.clone(), None));
        tokio::select! {
            () = reconcile(&mut self, &component, &shutdown) => {}
            () = if_any(events) => {}
        }
        Ok(())
    }

    async fn apply(&mut self, op: Operation) -> Result<(), kube::Error> {
        match op {
            Operation::SetAddresses { ingress, addresses } => {
                let entry = |address: &String| match address.parse::<std::net::IpAddr>() {
                    Ok(_) => json!({"ip": address}),
                    Err(_) => json!({"hostname": address}),
                };
                let entries: Vec<Value> = addresses.iter().map(entry).collect();
                let patch = json!({"status": {"loadBalancer": {"ingress": entries}}});
                let ingresses = Api::<Ingress>::namespaced(self.client.clone(), &ingress.namespace);
                match ingresses
                    .patch_status(&ingress.name, &PatchParams::default(), &Patch::Merge(patch))
                    .await
                {
                    Err(kube::Error::Api(status)) if status.code == 404 => {}
                    patched => _ = patched?,
                }
            }
            Operation::Report {
                ingress,
                uid,
                reason,
                message,
            } => {
                let about = reference::<Ingress>(&ingress, uid);
                self.recorder.warning(about, reason, message.as_str());
                self.reported.insert((ingress, message));
            }
            Operation::ReportConfig {
                uid,
                message,
                is_warning,
            } => {
                let about = reference::<ConfigMap>(&config_map(), uid);
                if is_warning {
                    self.recorder.warning(about, "OptionRefused", message.as_str());
                } else {
                    self.recorder
                        .normal(about, "OptionsWithoutEffect", message.as_str());
                }
                self.reported.insert((config_map(), message));
            }
        }
        Ok(())
    }

    /// Adds the ports of `tcp-services` and `udp-services` to the Service of the ingress, and removes former ones.
    async fn add_ports(&mut self, ports: Vec<Value>) -> Result<(), kube::Error> {
        let exists = self.feed.view.services.get(&self.service).is_some();
        if !exists || self.ports.as_ref() == Some(&ports) {
            return Ok(());
        }
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": self.service.name}, "spec": {"ports": ports},
        });
        let services = Api::<Service>::namespaced(self.client.clone(), &self.service.namespace);
        let parameters = PatchParams::apply("svcnet-ports").force();
        let request = Request::new(services.resource_url()).patch(
            &self.service.name,
            &parameters,
            &Patch::Apply(&service),
        );
        lenient::request::<Value>(&self.client, request).await?;
        self.ports = Some(ports);
        Ok(())
    }

    /// The Services whose pods get connections without the ingress.
    fn forwarded(&self) -> BTreeSet<ObjectKey> {
        let view = &self.feed.view;
        let attached = gateway::attach::attach(view);
        let gateways = view.gateway.own_gateways();
        let of_gateways = gateways.flat_map(|(key, _)| forwards::of_gateway(view, &attached, key));
        let all: Vec<Forward> = of_gateways.chain(forwards::of_config_maps(view).0).collect();
        forwards::backends(all.iter()).cloned().collect()
    }

    async fn create_missing(&mut self, is_used: bool) -> Result<(), kube::Error> {
        if self.missing.contains(&MissingObject::Class) {
            self.create_class().await?;
            self.missing.retain(|object| *object != MissingObject::Class);
        }
        if is_used && self.missing.contains(&MissingObject::Service) {
            self.create_service().await?;
            self.missing.clear();
        }
        if self.tries_class && self.missing.contains(&MissingObject::GatewayClass) {
            self.tries_class = false;
            match gateway::publisher::create_class(&self.client).await {
                // The kind may be installed later.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(kube::Error::Api(status)) if status.code == 403 => {
                    tracing::info!("cannot create the GatewayClass svcnet: create it to use the Gateway API");
                    self.missing.clear();
                }
                created => {
                    created?;
                    self.missing.clear();
                }
            }
        }
        Ok(())
    }

    async fn create_class(&self) -> Result<(), kube::Error> {
        let namespace = json!({"metadata": {"name": NAMESPACE}});
        ensure::<Namespace>(&self.client, namespace).await?;
        let class = json!({
            "metadata": {"name": "nginx", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
            "spec": {"controller": "k8s.io/ingress-nginx"},
        });
        ensure::<IngressClass>(&self.client, class).await?;
        gateway::publisher::create_class(&self.client).await
    }

    async fn create_service(&self) -> Result<(), kube::Error> {
        let port = |name: &str, port: u16| json!({"name": name, "port": port, "targetPort": name, "appProtocol": name});
        let service = json!({
            "metadata": {"name": CONTROLLER, "namespace": NAMESPACE, "labels": Value::from_iter(LABELS)},
            "spec": {
                "type": "LoadBalancer",
                // The client's address stays visible.
                "externalTrafficPolicy": "Local",
                "selector": Value::from_iter(LABELS),
                "ports": [port("http", 80), port("https", 443)],
            },
        });
        ensure::<Service>(&self.client, service).await
    }
}

/// Creates an object if it does not exist.
async fn ensure<K: Resource<DynamicType = ()>>(
    client: &kube::Client,
    object: Value,
) -> Result<(), kube::Error> {
    match create::<K>(client, object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created.map(|_| ()),
    }
}

impl Reconciler for Publisher {
    const CHECK_INTERVAL: Duration = Duration::from_secs(60);

    async fn next(&mut self) -> Option<Trigger> {
        let changed = tokio::select! {
            changed = self.feed.next() => changed?,
            changed = self.nodes.next() => changed,
            Ok(()) = if_any(self.leads.as_mut().map(watch::Receiver::changed)) => true,
            changed = self.pods.next() => changed,
        };
        Some(if changed { Trigger::Sync } else { Trigger::Nothing })
    }

    fn is_listed(&self) -> bool {
        self.feed.is_listed() && self.nodes.is_listed()
    }

    async fn sync(&mut self) -> Result<(), SyncError> {
        self.feed.watch_named();
        let forwarded = self.forwarded();
        self.pods.keep(&self.client, forwarded).await?;
        let view = &self.feed.view;
        let addresses = addresses(view, &self.service, &self.nodes.addresses());
        self.desired.update(view, &std::mem::take(&mut self.feed.changes));
        if self.leads.as_ref().is_some_and(|leads| !*leads.borrow()) {
            return Ok(());
        }
        let problems = &self.desired.problems;
        let mut ops = plan(view, problems, &addresses, &self.reported);
        // An object that has not arrived yet looks like a missing one.
        let is_complete = self.feed.named.awaited().is_none();
        ops.retain(|op| is_complete || !matches!(op, Operation::Report { .. }));
        let of_config = config_messages(view);
        let nodes = self.nodes.nodes();
        let (ports, _) = forwards::of_config_maps(view);
        let mut behind = gateway::services::objects(view, &addresses, &nodes, &self.pods.slices);
        behind.extend(forwards::slices(
            view,
            &self.service,
            &json!([]),
            &ports,
            &self.pods.slices,
        ));
        let obsolete = gateway::services::obsolete(view, &behind);
        let is_used =
            !problems.is_empty() || !ports.is_empty() || view.gateway.own_gateways().next().is_some();
        let ingresses = &view.ingresses;
        self.reported.retain(|(object, message)| {
            let is_current = || of_config.iter().any(|(text, _)| text == message);
            ingresses.get(object).is_some() || *object == config_map() && is_current()
        });
        self.create_missing(is_used).await?;
        self.add_ports(forwards::service_ports(&ports)).await?;
        let services = &self.feed.view.services;
        let exists = |key: &ObjectKey| services.get(key).is_some();
        self.behind.apply(&self.client, behind, &obsolete, exists).await?;
        let reached = Addresses {
            shared: &addresses,
            nodes: &nodes,
            refused: &self.behind.refused,
        };
        let statuses = if is_complete {
            gateway::status::plan(&self.feed.view, reached, &gateway::publisher::now())
        } else {
            Vec::new()
        };
        for op in ops {
            tracing::debug!(%op, "writing");
            self.apply(op).await?;
        }
        for status in statuses {
            tracing::debug!(%status, "writing");
            gateway::publisher::write(&self.client, &status).await?;
        }
        Ok(())
    }

    fn check(&mut self) -> Trigger {
        if self.missing.contains(&MissingObject::GatewayClass) {
            self.tries_class = true;
            Trigger::Sync
        } else if !self.behind.refused.is_empty() {
            Trigger::Sync
        } else {
            Trigger::Nothing
        }
    }
}
