//! Decides which ports of this node forward to LoadBalancer Services that use the nodes' addresses, and lists
//! them on the Node ([`svcnet_api::node_addresses`]).
//!
//! No socket reserves a forwarded port, so a program can start to listen on it later. It then gets the port.

mod listeners;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use svcnet_api::forwarded_port::ForwardedPort;
use svcnet_api::node_addresses::{self, ANNOTATION_PORTS, Grants, Port};
use svcnet_api::read::{endpoint_slice, node, pod, service};
use svcnet_api::types::{Pod, Protocol};
use svcnet_api::wellknown::LABEL_EXCLUDE_LB;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::{Change, Context, Index, NodePart, Scope, if_any, one_node};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::listeners::Listeners;
use self::plan::{Request, User};

/// The interval at which the host's sockets are checked, while any Service uses the nodes' addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Combines a burst of changes into one write of the Node.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Maintains the annotation `svcnet.io/load-balancer-ports` on this machine's Node.
pub struct LoadBalancerPorts {
    context: Context,
    services: mpsc::Receiver<Change<Service>>,
    slices: mpsc::Receiver<Change<EndpointSlice>>,
    nodes: mpsc::Receiver<Change<Node>>,
    pods: Option<mpsc::Receiver<Change<Pod>>>,
    view: View,
}

#[derive(Default)]
struct View {
    requests: Index<Request>,
    node_ports: Index<Vec<Port>>,
    /// The host ports of this node's pods.
    host_ports: Index<Vec<Port>>,
    /// The Service of each slice that has a usable endpoint on this node.
    local_slices: Index<Box<str>>,
    node: Option<OwnNode>,
}

#[derive(PartialEq)]
struct OwnNode {
    addresses: Vec<IpAddr>,
    is_excluded: bool,
    ingress_ports: Vec<ForwardedPort>,
    grants: Grants,
}

impl LoadBalancerPorts {
    /// Without `with_pods`, for an agent that may not watch Pods, their host ports are not protected.
    pub fn new(context: &Context, with_pods: bool) -> Self {
        let informers = &context.informers;
        Self {
            context: context.clone(),
            services: informers.subscribe(Scope::default()),
            slices: informers.subscribe(Scope::default()),
            nodes: informers.subscribe(Scope::default()),
            pods: with_pods.then(|| informers.subscribe(Scope::default())),
            view: View::default(),
        }
    }

    /// Runs until shutdown. The annotation stays, as the rules in the kernel do.
    pub async fn run(self) -> Result<(), Infallible> {
        let context = self.context.clone();
        let (desired, observed) = (watch::Sender::new(None), watch::Sender::new(None));
        let part = NodePart {
            name: "annotation svcnet.io/load-balancer-ports",
            desired: desired.subscribe(),
            observed: observed.subscribe(),
        };
        let keep = part.keep(
            context.client.clone(),
            &context.node_name,
            |desired: &Grants, observed| {
                let text = serde_json::to_string(desired)
                    .ok()
                    .filter(|_| !desired.is_empty());
                (desired != observed).then(|| json!({"metadata": {"annotations": {ANNOTATION_PORTS: text}}}))
            },
        );
        let both = async { tokio::join!(keep, self.follow(&desired, &observed)) };
        context.shutdown.run_until_cancelled(both).await;
        Ok(())
    }

    async fn follow(
        mut self,
        desired: &watch::Sender<Option<Grants>>,
        observed: &watch::Sender<Option<Grants>>,
    ) {
        let (mut listeners, mut failures) = (Listeners::default(), Backoff::default());
        let mut due = None;
        loop {
            tokio::select! {
                is_changed = self.observe(observed) => {
                    let has_grants = desired.borrow().as_ref().is_none_or(|grants| !grants.is_empty());
                    if is_changed && (has_grants || !self.view.requests.is_empty()) {
                        let soon = Instant::now() + DEBOUNCE;
                        due = Some(due.map_or(soon, |due| soon.min(due)));
                    }
                    continue;
                }
                () = if_any(due.map(tokio::time::sleep_until)) => {}
            }

            let view = &self.view;
            due = (!view.requests.is_empty()).then(|| Instant::now() + CHECK_INTERVAL);
            let is_synced = view.requests.is_synced() && view.local_slices.is_synced();
            let Some(node) = view.node.as_ref().filter(|_| is_synced) else {
                continue;
            };

            let wanted: BTreeSet<Port> = view
                .requests
                .iter()
                .flat_map(|(_, request)| request.ports.clone())
                .collect();
            let addresses = node.addresses.clone();
            let updating = svcnet_runtime::task::spawn_blocking(move || {
                let result = if wanted.is_empty() {
                    Ok(())
                } else {
                    listeners.update(&wanted, &addresses)
                };
                (listeners, result.map_err(|error| error.to_string()))
            });
            let result;
            (listeners, result) = updating
                .await
                .unwrap_or_else(|error| (Listeners::default(), Err(error.to_string())));
            // Unknown ports are not free.
            if let Err(reason) = result {
                failures.failed(
                    "cannot check which ports are free for LoadBalancer Services",
                    &reason,
                );
                continue;
            }

            let grants = view.plan(
                node,
                desired.borrow().as_ref().unwrap_or(&node.grants),
                &listeners,
            );
            desired.send_if_modified(|known| known.replace(grants.clone()) != Some(grants));
        }
    }

    /// Applies the next change, and returns whether it may change the grants.
    async fn observe(&mut self, observed: &watch::Sender<Option<Grants>>) -> bool {
        let (view, name) = (&mut self.view, self.context.node_name.as_str());
        tokio::select! {
            Some(change) = self.services.recv() => {
                let is_list = matches!(change, Change::Reset(_));
                let ports = view.node_ports.take(change.clone(), node_ports);
                !view.requests.take(change, request).is_empty() || !ports.is_empty() || is_list
            }
            Some(change) = self.slices.recv() => {
                let is_list = matches!(change, Change::Reset(_));
                !view.local_slices.take(change, |slice| local_service(slice, name)).is_empty() || is_list
            }
            Some(change) = if_any(self.pods.as_mut().map(mpsc::Receiver::recv)) => {
                !view.host_ports.take(change, |pod| host_ports(pod, name)).is_empty()
            }
            Some(change) = self.nodes.recv() => {
                let node = one_node(&change, name).map(|node| node.map(OwnNode::of));
                let Some(node) = node.filter(|node| *node != view.node) else {
                    return false;
                };
                observed.send_replace(node.as_ref().map(|node| node.grants.clone()));
                view.node = node;
                true
            }
            else => std::future::pending().await,
        }
    }
}

impl View {
    fn plan(&self, node: &OwnNode, before: &Grants, listeners: &Listeners) -> Grants {
        if node.is_excluded {
            return Grants::new();
        }

        let mut users: BTreeMap<Port, User> = listeners.users().collect();
        let mut reserve = |port, name| users.insert(port, User { name, is_own: false });
        for (what, index) in [
            ("a node port of the Service", &self.node_ports),
            ("a host port of the pod", &self.host_ports),
        ] {
            for (key, port) in index
                .iter()
                .flat_map(|(key, ports)| ports.iter().map(move |port| (key, port)))
            {
                reserve(*port, format!("{what} {key}"));
            }
        }
        for forwarded in &node.ingress_ports {
            reserve(
                Port(forwarded.port, forwarded.protocol),
                format!("the ingress, for {}", forwarded.service),
            );
        }

        let slices = self.local_slices.iter();
        let local: BTreeSet<String> = slices
            .map(|(key, service)| format!("{}/{service}", key.namespace))
            .collect();
        let requests = self
            .requests
            .iter()
            .map(|(key, request)| (key.to_string(), request));
        plan::plan(requests.collect(), before, &users, |service| {
            local.contains(service)
        })
    }
}

impl OwnNode {
    fn of(node: &Node) -> Self {
        let labels = node.metadata.labels.as_ref();
        Self {
            addresses: node::internal_ips(node).collect(),
            is_excluded: labels.is_some_and(|labels| labels.contains_key(LABEL_EXCLUDE_LB)),
            ingress_ports: ForwardedPort::of(node).collect(),
            grants: node_addresses::grants(node),
        }
    }
}

fn request(service: &Service) -> Option<Request> {
    let created = service.metadata.creation_timestamp.as_ref();
    node_addresses::is_in_use(service).then(|| Request {
        created: created.map_or(0, |time| time.0.as_second()),
        ports: node_addresses::ports(service),
        is_local: service::is_external_local(service),
    })
}

fn node_ports(service: &Service) -> Option<Vec<Port>> {
    let ports = service::ports(service).filter_map(|port| Some(Port(port.node_port?, port.protocol)));
    let health = service::health_check_node_port(service).map(|port| Port(port, Protocol::Tcp));
    Some(ports.chain(health).collect::<Vec<_>>()).filter(|ports| !ports.is_empty())
}

fn host_ports(pod: &Pod, node: &str) -> Option<Vec<Port>> {
    if pod::node_name(pod) != Some(node) || pod::has_finished(pod) {
        return None;
    }
    let reachable =
        pod::host_ports(pod).filter(|(address, ..)| !address.is_some_and(|address| address.is_loopback()));
    let ports = reachable.map(|(_, number, port)| Port(number, port.protocol));
    Some(ports.collect::<Vec<_>>()).filter(|ports| !ports.is_empty())
}

fn local_service(slice: &EndpointSlice, node: &str) -> Option<Box<str>> {
    let is_local =
        endpoint_slice::endpoints(slice).any(|endpoint| endpoint.is_usable() && endpoint.node == Some(node));
    endpoint_slice::service(slice)
        .filter(|_| is_local)
        .map(Into::into)
}
