//! Writes the addresses and Events of Ingresses, and the objects that clients of ingress-nginx expect. It
//! runs with the controllers. Several instances may run at once, because all write the same values. Under
//! another API server it runs with the agents, and only the leader writes.

mod statuses;

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::networking::v1::Ingress;
use kube::Api;
use kube::api::{GetParams, Patch, PatchParams};
use kube::core::Request;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_model::forwarded_port::APP_PROTOCOL;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::{LEASE_INGRESS, NAMESPACE_SYSTEM};
use svcnet_runtime::events::{Notices, Recorder, reference};
use svcnet_runtime::{Component, Context, Health, Scope, leader, lenient};
use svcnet_runtime::{Reconciler, SyncError, Trigger, await_or_pending, reconcile};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::desired::Desired;
use crate::gateway;
use crate::gateway::forwards::{self, Forward};
use crate::gateway::object_writer::{DesiredObjects, ObjectWriter, WriterHandle, contains};
use crate::gateway::retry_support::RetrySupport;
use crate::gateway::services::Kind;
use crate::status::backlog::Backlog;
use crate::status::built_in::{BuiltIn, BuiltInObjects};
use crate::status::entrances::{self, PublishedAddresses};
use crate::status::plan::{Operation, addresses, config_map};
use crate::status::serving_nodes::ServingNodes;
use crate::watch::feed::Watches;
use crate::watch::pod_endpoints::PodEndpoints;
use crate::{CONTROLLER, NAMESPACE};

/// The source of the Events.
const COMPONENT: &str = "svcnet-ingress";
/// How long readiness waits for the creation of the built-in objects, which a webhook can delay.
const CREATION_WAIT: Duration = Duration::from_secs(5);

pub struct Publisher {
    watches: Watches,
    desired: Desired,
    backlog: Backlog,
    nodes: ServingNodes,
    client: kube::Client,
    /// The Service whose addresses Ingresses get.
    service: ObjectKey,
    built_in: BuiltInObjects,
    /// This is set only under another API server.
    retry_support: Option<RetrySupport>,
    /// Whether this agent is the leader, if leader election is used.
    is_leader: Option<watch::Receiver<bool>>,
    reported: BTreeSet<(ObjectKey, String)>,
    entrance_addresses: PublishedAddresses,
    /// Writes the Services and endpoints of Gateways and entrances. [`Self::run`] takes it.
    writer: Option<ObjectWriter>,
    writer_handle: WriterHandle,
    pods: PodEndpoints,
    /// The additional ports of the ingress Service, as last written.
    ports: Option<Vec<Value>>,
    recorder: Recorder,
    event_queue: Option<Notices>,
    component: Component,
    shutdown: CancellationToken,
}

impl Publisher {
    /// Creates a publisher. With `create`, it also creates the missing namespace, class, ConfigMap and
    /// Service of ingress-nginx; otherwise only the GatewayClass. Ingresses get the addresses of `service`,
    /// by default those of the ingress Service.
    pub fn new(context: &Context, create: bool, service: Option<ObjectKey>) -> Self {
        let (recorder, event_queue) = Recorder::new(COMPONENT);
        let slices = context.informers.subscribe(Scope::default());
        let (writer, writer_handle) = ObjectWriter::new(context.client.clone(), slices);

        // Under another API server, the manifest contains the other objects. It cannot create the
        // GatewayClass in the same step as its CRD.
        let mut built_in = vec![BuiltIn::GatewayClass];
        if create {
            built_in.extend([BuiltIn::Namespace, BuiltIn::IngressClass, BuiltIn::ConfigMap]);
            if service.is_none() {
                built_in.push(BuiltIn::Service);
            }
        }
        built_in.sort();

        Self {
            watches: Watches::subscribe(context, false),
            desired: Desired::default(),
            backlog: Backlog::default(),
            nodes: ServingNodes::subscribe(context, create),
            client: context.client.clone(),
            built_in: BuiltInObjects::new(built_in),
            retry_support: if create {
                None
            } else {
                Some(RetrySupport::default())
            },
            service: service.unwrap_or_else(|| ObjectKey::new(NAMESPACE, CONTROLLER)),
            is_leader: if create {
                None
            } else {
                let lease = ObjectKey::new(NAMESPACE_SYSTEM, LEASE_INGRESS);
                Some(leader::elect(
                    context,
                    lease,
                    ("the ingress status controller", COMPONENT),
                ))
            },
            reported: BTreeSet::new(),
            entrance_addresses: PublishedAddresses::default(),
            writer: Some(writer),
            writer_handle,
            pods: PodEndpoints::subscribe(context),
            ports: None,
            recorder,
            event_queue: Some(event_queue),
            component: context.health.component("ingress-status"),
            shutdown: context.shutdown.clone(),
        }
    }

    pub async fn run(mut self) -> Result<(), std::convert::Infallible> {
        let shutdown = self.shutdown.clone();
        let events = self
            .event_queue
            .take()
            .map(|event_queue| event_queue.write(self.client.clone(), None));

        // A webhook or a policy can refuse any write. That is logged, and concerns single objects rather than
        // the readiness of this process.
        let component = Health::default().component("ingress-status");
        let writer_component = Health::default().component("gateway-services");
        let mut writer = self.writer.take();
        let writing = writer
            .as_mut()
            .map(|writer| reconcile(writer, &writer_component, &shutdown));

        tokio::select! {
            () = reconcile(&mut self, &component, &shutdown) => {}
            () = await_or_pending(writing) => {}
            () = await_or_pending(events) => {}
        }
        Ok(())
    }

    async fn apply(&mut self, operation: Operation) -> Result<(), kube::Error> {
        tracing::debug!(op = %operation, "writing");
        match operation {
            Operation::SetAddresses { ingress, addresses } => {
                let entries: Vec<Value> = addresses
                    .iter()
                    .map(|address| match address.parse::<std::net::IpAddr>() {
                        Ok(_) => json!({"ip": address}),
                        Err(_) => json!({"hostname": address}),
                    })
                    .collect();
                let patch = json!({"status": {"loadBalancer": {"ingress": entries}}});

                let ingresses = Api::<Ingress>::namespaced(self.client.clone(), &ingress.namespace);
                let patched = ingresses
                    .patch_status(&ingress.name, &PatchParams::default(), &Patch::Merge(patch))
                    .await;
                match patched {
                    Ok(_) => {}
                    Err(kube::Error::Api(status)) if status.code == 404 => {}
                    Err(error) => return Err(error),
                }
            }

            Operation::Report {
                ingress,
                uid,
                reason,
                message,
            } => {
                let object = reference::<Ingress>(&ingress, uid);
                self.recorder.warning(object, reason, message.as_str());
                self.reported.insert((ingress, message));
            }

            Operation::ReportConfig {
                uid,
                message,
                is_warning,
            } => {
                let object = reference::<ConfigMap>(&config_map(), uid);
                if is_warning {
                    self.recorder.warning(object, "OptionRefused", message.as_str());
                } else {
                    self.recorder
                        .normal(object, "OptionsWithoutEffect", message.as_str());
                }
                self.reported.insert((config_map(), message));
            }
        }

        Ok(())
    }

    /// Adds the ports of `tcp-services` and `udp-services` to the Service of the ingress, and removes former
    /// ones.
    async fn add_ports(&mut self, forwarded: &[Forward]) -> Result<(), kube::Error> {
        let Some(observed) = self.watches.view.services.get(&self.service) else {
            return Ok(());
        };

        // A recreated Service lacks the ports.
        let has_ports = forwarded
            .iter()
            .map(Forward::port_name)
            .all(|name| observed.ports.iter().any(|existing| existing.name == name));
        let ports = forwards::service_ports(forwarded);
        if self.ports.as_ref() == Some(&ports) && has_ports {
            return Ok(());
        }

        let services = Api::<Service>::namespaced(self.client.clone(), &self.service.namespace);
        let request = Request::new(services.resource_url()).get(&self.service.name, &GetParams::default());
        // Under another API server, the permission to get a Service may be missing.
        let stored = lenient::request::<Value>(&self.client, request).await;
        if stored.is_ok_and(|stored| has_forwarded_ports(&stored, &ports)) {
            self.ports = Some(ports);
            return Ok(());
        }

        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": self.service.name},
            "spec": {"ports": ports},
        });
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

    /// The Services whose pods receive connections directly, bypassing the ingress.
    fn forwarded_services(&self) -> BTreeSet<ObjectKey> {
        let view = &self.watches.view;
        let attached = gateway::attach::attach_forwarded(view);
        let gateway_forwards = view
            .gateway
            .own_gateways()
            .flat_map(|(key, _)| forwards::for_gateway(view, &attached, key));
        let (config_map_forwards, _) = forwards::of_config_maps(view);
        let all: Vec<Forward> = gateway_forwards.chain(config_map_forwards).collect();
        forwards::backends(all.iter()).cloned().collect()
    }

    /// The Services and EndpointSlices of Gateways and entrances, and the slices of `tcp-services` and
    /// `udp-services`.
    fn desired_objects(&self, shared: &[String], ports: &[Forward]) -> DesiredObjects {
        let view = &self.watches.view;
        let pods = &self.pods.slices;

        let entrances = entrances::objects(view, &self.watches.entrances, &self.nodes.entrance_nodes());
        let nodes = self.nodes.nodes();
        let has_challenges = !self.watches.challenges().is_empty();
        let mut objects =
            gateway::services::objects_avoiding(entrances.ports, view, shared, &nodes, pods, has_challenges);
        objects.extend(entrances.objects);
        if view.services.get(&self.service).is_some() {
            objects.extend(forwards::slices(view, &self.service, &json!([]), ports, pods));
        }

        let mut obsolete = Vec::from_iter(self.desired.services.of_gateways.iter().cloned());
        obsolete.retain(|key| !objects.contains_key(&(Kind::Service, key.clone())));
        obsolete.extend(entrances.obsolete);

        let missing = objects
            .keys()
            .filter(|(kind, key)| *kind == Kind::Service && view.services.get(key).is_none());
        DesiredObjects {
            missing: missing.map(|(_, key)| key.clone()).collect(),
            obsolete,
            objects,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredService {
    spec: StoredSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredSpec {
    ports: Vec<Value>,
}

/// Whether a Service has these forwarded ports, and no others.
fn has_forwarded_ports(stored: &Value, desired: &[Value]) -> bool {
    let marker = json!({"appProtocol": APP_PROTOCOL});
    let mut forwarded = StoredService::deserialize(stored).unwrap_or_default().spec.ports;
    forwarded.retain(|port| contains(port, &marker));

    forwarded.len() == desired.len()
        && desired
            .iter()
            .all(|port| forwarded.iter().any(|stored| contains(stored, port)))
}

/// Reports readiness after `work` or after [`CREATION_WAIT`], whatever its result.
async fn ready_after<T>(component: &Component, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    let in_time = tokio::time::timeout(CREATION_WAIT, &mut work).await;
    component.ready();
    match in_time {
        Ok(result) => result,
        Err(_) => work.await,
    }
}

/// The first error response of a sync. It concerns one object, and must not block the others.
#[derive(Default)]
struct DeferredError {
    first: Option<kube::Error>,
}

impl DeferredError {
    /// Records an error response. Other errors, such as an unreachable server, are returned.
    fn defer(&mut self, result: Result<(), kube::Error>) -> Result<(), kube::Error> {
        match result {
            Err(error @ kube::Error::Api(_)) => {
                self.first.get_or_insert(error);
                Ok(())
            }
            result => result,
        }
    }
}

impl Reconciler for Publisher {
    const CHECK_INTERVAL: Duration = Duration::from_secs(60);

    async fn next(&mut self) -> Option<Trigger> {
        let changed = tokio::select! {
            changed = self.watches.next() => changed?,
            changed = self.nodes.next() => changed,
            Ok(()) = await_or_pending(self.is_leader.as_mut().map(watch::Receiver::changed)) => true,
            changed = self.pods.next() => changed,
            Ok(()) = self.writer_handle.rejections.changed() => true,
            () = self.built_in.until_due() => true,
        };
        // The back-off after a failure of one object must not delay the statuses of others.
        Some(if changed {
            Trigger::SyncWithin(Duration::ZERO)
        } else {
            Trigger::Nothing
        })
    }

    fn is_listed(&self) -> bool {
        self.watches.is_listed() && self.nodes.is_listed()
    }

    async fn sync(&mut self) -> Result<(), SyncError> {
        self.watches.watch_referenced();
        let forwarded = self.forwarded_services();
        self.pods.track(&self.client, forwarded).await?;

        let affected = self.watches.update(&mut self.desired);
        self.prune_reported(&affected);
        self.backlog.add(affected);

        if self
            .is_leader
            .as_ref()
            .is_some_and(|is_leader| !*is_leader.borrow())
        {
            self.backlog = Backlog::default();
            self.writer_handle.set(None);
            self.component.ready();
            return Ok(());
        }

        let addresses = addresses(&self.watches.view, &self.service, &self.nodes.addresses());
        let (ports, _) = forwards::of_config_maps(&self.watches.view);
        self.writer_handle
            .set(Some(self.desired_objects(&addresses, &ports)));

        // Gateways and entrances have Services of their own, which need the addresses of the pool.
        let has_ingresses = self.desired.at_default_entrance().next().is_some();
        let needs_service = has_ingresses || !ports.is_empty();
        let mut deferred = DeferredError::default();
        let created = self
            .built_in
            .create_missing(&self.client, &self.watches.view, needs_service);
        deferred.defer(ready_after(&self.component, created).await)?;

        self.write_statuses(&addresses, &mut deferred).await?;
        deferred.defer(self.add_ports(&ports).await)?;

        match deferred.first {
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }

    fn check(&mut self) -> Trigger {
        if self.backlog.retry_unconfirmed() {
            Trigger::Sync
        } else {
            Trigger::Nothing
        }
    }
}

#[cfg(test)]
mod tests;
