//! Registers the ingress of a node in the API.
//!
//! In svcnet's own API, the registration is a [`Pod`] object. Other API servers get no such object, because
//! their kubelets would try to start it; there, the agent's Pod is the only one. The Node annotation
//! `svcnet.io/ingress-ports` is the same in both cases.
//!
//! Other API servers must grant `get` and `delete` for pods in the namespace `ingress-nginx`, to remove the
//! object of an earlier release, and `patch` for `nodes/status`.

use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, Preconditions};
use kube::runtime::{WatchStreamExt as _, watcher};
use serde_json::json;
use svcnet_model::forwarded_port::ForwardedPort;
use svcnet_model::ingress_node::{ANNOTATION_LISTENERS, Listeners, format_listeners};
use svcnet_model::types::{self, ObjectKey, Protocol};
use svcnet_model::wellknown::{ANNOTATION_GATEWAY_PORTS, ANNOTATION_INGRESS_PORTS};
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{Change, Context, NodePart, Scope, await_or_pending, foreign, one_node, reason};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::NAMESPACE;
use crate::status::built_in::is_namespace_missing;
use crate::status::pod::{NamedPort, Pod, PodChange, name};

/// The capacity of the queue of observed Pod states.
const QUEUE_LENGTH: usize = 16;
/// Bounds the length of [`ANNOTATION_GATEWAY_PORTS`].
const HOLDERS_MAX: usize = 500;
/// Bounds how long a hanging webhook delays the routes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after its start the ingress waits for the server to create the Pod's namespace.
const NAMESPACE_WAIT: Duration = Duration::from_secs(10);

pub(crate) struct Registration {
    pods: Api<types::Pod>,
    /// The desired Pod.
    pod: Pod,
    /// Additional entries for the annotation.
    gateway_ports: Vec<String>,
    observed: ObservedPod,
    updates: mpsc::Receiver<ObservedPod>,
    ports: watch::Sender<Option<String>>,
    holders: watch::Sender<Option<String>>,
    listeners: watch::Sender<Option<String>>,
    started: Instant,
    backoff: Backoff,
    /// When to repeat a write of the Pod that failed.
    retry_at: Option<Instant>,
}

/// The observed state in the API.
#[derive(Debug, PartialEq)]
enum ObservedPod {
    /// The server has not responded yet.
    Unknown,
    /// The API server is not svcnet's.
    Foreign,
    Pod(Option<Pod>),
}

impl Registration {
    /// Must be called before the informers start.
    pub(crate) fn new(context: &Context, addresses: Vec<IpAddr>) -> Self {
        let pods = Api::namespaced(context.client.clone(), NAMESPACE);
        let (sender, updates) = mpsc::channel(QUEUE_LENGTH);
        let ports = start_annotation(context, ANNOTATION_INGRESS_PORTS);
        let holders = start_annotation(context, ANNOTATION_GATEWAY_PORTS);

        svcnet_runtime::task::spawn(watch_object(
            context.client.clone(),
            name(&context.node_name),
            sender,
        ));

        let pod = Pod {
            node: context.node_name.clone(),
            addresses,
            ports: Vec::new(),
            ready: true,
            not_for_kubelets: true,
        };

        Self {
            pods,
            pod,
            gateway_ports: Vec::new(),
            observed: ObservedPod::Unknown,
            updates,
            ports,
            holders,
            listeners: start_annotation(context, ANNOTATION_LISTENERS),
            started: Instant::now(),
            backoff: Backoff::default(),
            retry_at: None,
        }
    }

    /// Gives the Pod the addresses of its Node, and returns whether they have changed. A kubelet may register
    /// only one IP family, so an address of the other stays while the host has it.
    pub(crate) fn set_addresses(&mut self, of_node: &[IpAddr]) -> bool {
        let Some(&primary) = of_node.first() else {
            return false;
        };

        let on_host = self
            .pod
            .addresses
            .iter()
            .filter(|address| std::net::UdpSocket::bind((**address, 0)).is_ok());
        let secondary = of_node
            .iter()
            .chain(on_host)
            .find(|address| address.is_ipv4() != primary.is_ipv4());
        let addresses: Vec<IpAddr> = std::iter::once(primary).chain(secondary.copied()).collect();

        let is_changed = addresses != self.pod.addresses;
        self.pod.addresses = addresses;
        is_changed
    }

    /// Whether the API server is not svcnet's.
    pub(crate) fn is_foreign(&self) -> bool {
        self.observed == ObservedPod::Foreign
    }

    /// Waits until the state in the API changes, or a write is due again. Cancel-safe.
    pub(crate) async fn next(&mut self) -> bool {
        tokio::select! {
            // The channel is closed under another API server, where the state does not change.
            Some(observed) = self.updates.recv() => {
                let is_changed = observed != self.observed;
                self.observed = observed;
                is_changed
            }
            () = await_or_pending(self.retry_at.map(sleep_until)) => {
                self.retry_at = None;
                true
            }
        }
    }

    /// Updates the open ports and readiness. Ports of Gateways are not part of the Pod, because a change
    /// would replace it.
    ///
    /// A webhook or a policy can refuse the Pod or its namespace, which must not affect the node's readiness.
    /// So failures are logged and retried, and only a missing namespace right after the start is returned.
    pub(crate) async fn update(
        &mut self,
        ports: Vec<NamedPort>,
        gateway_ports: Vec<String>,
        ready: bool,
    ) -> Result<(), kube::Error> {
        self.pod.ports = ports;
        self.pod.ready = ready;
        self.gateway_ports = gateway_ports;

        if self.retry_at.is_some() {
            self.annotate();
            return Ok(());
        }

        let failure = match timeout(WRITE_TIMEOUT, self.publish()).await {
            Ok(Ok(())) => {
                self.backoff.reset();
                return Ok(());
            }
            Ok(Err(kube::Error::Api(status)))
                if is_namespace_missing(&status) && self.started.elapsed() < NAMESPACE_WAIT =>
            {
                return Err(kube::Error::Api(status));
            }
            Ok(Err(error)) => reason(&error),
            Err(_) => "the API server does not respond".to_string(),
        };

        let delay = self
            .backoff
            .failed_quietly("cannot write the ingress Pod, retrying", &failure);
        self.retry_at = Some(Instant::now() + delay);
        Ok(())
    }

    /// Reports which Gateway's Service each listener belongs to.
    pub(crate) fn report_holders(&self, holders: &[ForwardedPort]) {
        let listed: Vec<String> = holders
            .iter()
            .take(HOLDERS_MAX)
            .map(|holder| format!("{}={}", holder.port, holder.service))
            .collect();
        self.holders.send_replace(Some(listed.join(",")));
    }

    /// Reports the listeners to the policies of all nodes. They are not withdrawn, because connections drain.
    pub(crate) fn report_listeners(&self, listeners: &Listeners) {
        self.listeners.send_replace(Some(format_listeners(listeners)));
    }

    /// Withdraws the registration, so that new clients go to other nodes.
    pub(crate) async fn withdraw(&mut self) -> Result<(), kube::Error> {
        self.pod.ready = false;
        self.publish().await
    }

    /// Captures the state that a draining process needs to withdraw the registration after this role's tasks
    /// and API client have stopped.
    pub(crate) fn withdrawal(&self) -> Withdrawal {
        Withdrawal {
            pod: Pod {
                ready: false,
                ..self.pod.clone()
            },
            is_foreign: self.is_foreign(),
        }
    }

    fn annotate(&self) {
        let mut ports: Vec<String> = self.pod.host_ports().map(|port| port.to_string()).collect();
        if self.pod.ready {
            ports.extend_from_slice(&self.gateway_ports);
        }

        self.ports.send_replace(Some(ports.join(",")));
    }

    async fn publish(&self) -> Result<(), kube::Error> {
        self.annotate();
        match &self.observed {
            ObservedPod::Unknown | ObservedPod::Foreign => Ok(()),
            ObservedPod::Pod(observed) => self.write(observed.as_ref()).await,
        }
    }

    /// Writes the Pod. This is used only with svcnet's own API.
    async fn write(&self, observed: Option<&Pod>) -> Result<(), kube::Error> {
        let name = name(&self.pod.node);
        let change = self.pod.change(observed);
        if change == PodChange::None {
            return Ok(());
        }

        if change == PodChange::Replace {
            self.pods
                .delete(&name, &DeleteParams::default().grace_period(0))
                .await?;
        }

        if change != PodChange::Status {
            let client = self.pods.clone().into_client();
            match svcnet_runtime::create::<types::Pod>(&client, self.pod.object()).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => return Err(error),
                Ok(_) => {}
            }
        }

        let status = Patch::Merge(self.pod.status(Timestamp::now()));
        self.pods
            .patch_status(&name, &PatchParams::default(), &status)
            .await?;
        Ok(())
    }
}

/// Withdraws the registration if no process has taken over the ingress.
pub(crate) struct Withdrawal {
    pod: Pod,
    is_foreign: bool,
}

impl Withdrawal {
    pub(crate) async fn write(&self, client: kube::Client) -> Result<(), kube::Error> {
        let parameters = PatchParams::default();
        if !self.is_foreign {
            let pods = Api::<types::Pod>::namespaced(client.clone(), NAMESPACE);
            let status = Patch::Merge(self.pod.status(Timestamp::now()));
            pods.patch_status(&name(&self.pod.node), &parameters, &status)
                .await?;
        }

        let no_ports = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION_INGRESS_PORTS: null}}}));
        let nodes = Api::<Node>::all(client);
        nodes.patch_status(&self.pod.node, &parameters, &no_ports).await?;
        Ok(())
    }
}

/// Determines the type of the API server. If it is svcnet's, reports each state of the Pod.
async fn watch_object(client: kube::Client, name: String, updates: mpsc::Sender<ObservedPod>) {
    let resource = ApiResource::erase::<types::Pod>(&());
    let objects = Api::<DynamicObject>::namespaced_with(client.clone(), NAMESPACE, &resource);
    let mut backoff = Backoff::default();

    loop {
        match foreign::query_is_foreign(&client).await {
            Ok(false) => break,
            Ok(true) => {
                _ = updates.send(ObservedPod::Foreign).await;
                delete_previous(&objects, &name).await;
                return;
            }
            Err(error) => {
                tracing::debug!(
                    reason = error.to_string(),
                    "cannot determine the type of the API server"
                );
                tokio::time::sleep(backoff.next_jittered_delay()).await;
            }
        }
    }

    let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let mut events = std::pin::pin!(watcher::watcher(objects, config).default_backoff());
    let mut listed = None;
    while let Some(event) = events.next().await {
        let pod = match event {
            Ok(watcher::Event::Init) => {
                listed = None;
                continue;
            }
            Ok(watcher::Event::InitApply(pod)) => {
                listed = parse_pod(pod);
                continue;
            }
            Ok(watcher::Event::InitDone) => listed.take(),
            Ok(watcher::Event::Apply(pod)) => parse_pod(pod),
            Ok(watcher::Event::Delete(_)) => None,
            Err(error) => {
                tracing::debug!(%error, "cannot watch the ingress Pod");
                continue;
            }
        };

        if updates.send(ObservedPod::Pod(pod)).await.is_err() {
            return;
        }
    }
}

fn parse_pod(object: DynamicObject) -> Option<Pod> {
    let object: types::Pod = object.try_parse().ok()?;
    let mut pod = Pod::of(&object)?;
    // The node controller overrides the readiness while the node's Lease is expired, as it is when only the
    // kubelet is down, and restores it afterwards. It would undo each correction.
    pod.ready |= svcnet_model::read::pod::ready(&object)
        .is_some_and(|ready| ready.reason.as_deref() == Some("NodeNotReady"));
    Some(pod)
}

/// Deletes the Pod that an earlier release wrote to another API server, where a kubelet tries to start it.
async fn delete_previous(pods: &Api<DynamicObject>, name: &str) {
    let mut backoff = Backoff::default();
    loop {
        let existing = pods.get_opt(name).await;
        let deleted = match &existing {
            Ok(Some(pod)) if Pod::is_managed(pod) => {
                let preconditions = Preconditions {
                    uid: pod.metadata.uid.clone(),
                    ..Preconditions::default()
                };
                let parameters = DeleteParams::default()
                    .grace_period(0)
                    .preconditions(preconditions);
                pods.delete(name, &parameters).await.map(|_| ())
            }
            Ok(_) => return,
            Err(_) => Ok(()),
        };

        match (existing, deleted) {
            (Ok(_), Ok(())) => {
                tracing::info!(object.name = name, "deleted the Pod object of an earlier release");
                return;
            }
            (Ok(_), Err(kube::Error::Api(status))) if status.is_forbidden() => {
                tracing::warn!(
                    "kubelets try to run the Pod object of an earlier release, which this agent may not \
                     delete: kubectl -n {NAMESPACE} delete pod {name}"
                );
                return;
            }
            // An earlier release that lacked the permission to get the Pod cannot have written one.
            (Err(kube::Error::Api(status)), _) if status.code < 500 => return,
            (Err(error), _) | (_, Err(error)) => {
                tracing::debug!(%error, "cannot delete the Pod object of an earlier release");
                tokio::time::sleep(backoff.next_jittered_delay()).await;
            }
        }
    }
}

/// Maintains an annotation of the Node, with the value that is sent to the returned channel.
fn start_annotation(context: &Context, annotation: &'static str) -> watch::Sender<Option<String>> {
    let (sender, desired) = watch::channel(None);
    let nodes = context.informers.subscribe(Scope::default());
    let node = context.node_name.clone();
    svcnet_runtime::task::spawn(sync_annotation(
        annotation,
        context.client.clone(),
        node,
        nodes,
        desired,
    ));
    sender
}

async fn sync_annotation(
    annotation: &'static str,
    client: kube::Client,
    node: String,
    mut changes: mpsc::Receiver<Change<Node>>,
    desired: watch::Receiver<Option<String>>,
) {
    let (current, observed) = watch::channel(None);
    let part = NodePart {
        name: annotation,
        desired,
        observed,
    };

    let maintain = part.keep(client, &node, |ports: &String, current: &String| {
        if ports == current {
            return None;
        }

        let value = if ports.is_empty() { None } else { Some(ports) };
        Some(json!({"metadata": {"annotations": {annotation: value}}}))
    });

    let observe = async {
        while let Some(change) = changes.recv().await {
            if let Some(node) = one_node(&change, &node) {
                current.send_replace(node.map(|node| annotation_value(node, annotation).to_string()));
            }
        }
    };

    tokio::join!(maintain, observe);
}

/// The host ports on which a node serves Ingresses, separated by commas.
pub(crate) fn annotated_ports(node: &Node) -> &str {
    annotation_value(node, ANNOTATION_INGRESS_PORTS)
}

/// The entry of that annotation for the port of an entrance. It is not a plain number, so that the port never
/// becomes an endpoint of a Gateway, and earlier releases ignore it.
pub(crate) fn entrance_entry(port: u16, service: &str) -> String {
    format!("{port}@{service}")
}

/// Parses an [`entrance_entry`].
pub(crate) fn parse_entrance_entry(text: &str) -> Option<(u16, &str)> {
    let (port, service) = text.split_once('@')?;
    Some((port.parse().ok()?, service))
}

/// The ports on which a node listens for a single Gateway, with the Service of that Gateway.
pub(crate) fn annotated_holders(node: &Node) -> impl Iterator<Item = ForwardedPort> {
    annotation_value(node, ANNOTATION_GATEWAY_PORTS)
        .split(',')
        .filter_map(parse_holder)
}

fn parse_holder(text: &str) -> Option<ForwardedPort> {
    let (port, service) = text.split_once('=')?;
    let (namespace, name) = service.split_once('/')?;
    Some(ForwardedPort {
        port: port.parse().ok()?,
        protocol: Protocol::Tcp,
        service: ObjectKey::new(namespace, name),
    })
}

fn annotation_value<'a>(node: &'a Node, annotation: &str) -> &'a str {
    node.metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get(annotation))
        .map_or("", String::as_str)
}

#[cfg(test)]
mod tests;
