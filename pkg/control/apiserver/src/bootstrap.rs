//! The objects that every cluster has: the default namespaces and PriorityClasses, and the Services of the
//! API and of DNS. They are created at startup, and repaired while the server runs.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::registry::{SYSTEM_PRIORITY_CLASSES, by_resource, stored_kinds};
use svcnet_api::wellknown::{
    DEFAULT_SERVICE_CIDR_NAME, LABEL_SERVICE_NAME, NAMESPACE_METALLB, NAMESPACE_NODE_LEASE, NAMESPACE_SYSTEM,
};
use svcnet_api::{ApiError, Fields as _, Kind, Reason, reserved_addresses};

use crate::config::first_host;
use crate::object::{self, Verb};
use crate::pki;
use crate::reconcile::is_race;
use crate::registry::{DeleteOptions, Registry, WriteRequest, address_pools};
use crate::server::Server;
use crate::test_pod;

const REPAIR_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between scans for expired objects and tokens.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for removing a stopping server from the endpoints of the Service `kubernetes`.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the server keeps accepting connections after that, while the nodes' proxies remove its endpoint.
const LEAVE_DELAY: Duration = Duration::from_secs(1);

/// The default namespaces. MetalLB's is included because manifests for MetalLB put pools there.
pub(crate) const NAMESPACES: [&str; 5] = [
    "default",
    NAMESPACE_SYSTEM,
    "kube-public",
    NAMESPACE_NODE_LEASE,
    NAMESPACE_METALLB,
];

/// The ConfigMap from which extension API servers learn how to authenticate their clients.
pub(crate) const AUTHENTICATION_INFO: &str = "extension-apiserver-authentication";

/// The kube-proxy configuration as kubeadm writes it, without the fields that svcnet does not read.
const PROXY_CONFIG: &str = "\
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
# nftables, ipvs or userspace. Empty is what each node's --proxy-mode says: nftables, if nothing else.
mode: \"\"
ipvs:
  # For Services that name no scheduler: random, rr, wrr, lc, wlc, dh, sh, sed, nq, mh. Empty is random.
  scheduler: \"\"
";

/// An object that must exist with these fields. It may have others.
pub(crate) struct DesiredObject<'a> {
    group: &'static str,
    plural: &'static str,
    namespace: &'a str,
    name: &'static str,
    object: Value,
    /// An immutable field: if it differs, the object is recreated.
    immutable: Option<&'static str>,
    /// Whether the object is left to users once it exists.
    user_owned: bool,
}

impl<'a> DesiredObject<'a> {
    pub(crate) fn new(
        group: &'static str,
        plural: &'static str,
        namespace: &'a str,
        name: &'static str,
        object: Value,
    ) -> Self {
        Self {
            group,
            plural,
            namespace,
            name,
            object,
            immutable: None,
            user_owned: false,
        }
    }

    fn request(&self, verb: Verb, kind: &'static Kind) -> WriteRequest {
        WriteRequest::housekeeping(verb, kind, self.namespace, self.name)
    }

    /// The value of the immutable field in an object.
    fn immutable_value<'v>(&self, object: &'v Value) -> Option<&'v Value> {
        let field = self.immutable?;
        object["spec"].get(field).or_else(|| object.get(field))
    }
}

/// Creates missing objects and repairs changed ones. `port` is the API server's port.
pub(crate) async fn repair(server: &Server, port: u16) {
    let registry = &server.registry;
    for desired in desired(registry, port)
        .into_iter()
        .chain([extension_authentication(server)])
    {
        let Err(error) = ensure(registry, &desired).await else {
            continue;
        };
        // Servers that share a datastore repair the same objects.
        if !(registry.store.is_shared() && is_race(&error)) {
            tracing::warn!(
                object.ns = desired.namespace, object.name = desired.name, reason = %error,
                "cannot create or repair a default object"
            );
        }
    }
}

/// Repairs and expires objects until shutdown.
pub(crate) async fn run(server: Arc<Server>, port: u16) {
    // Overdue objects are deleted in a separate loop, because these deletions call webhooks, which may hang.
    let deleting = server
        .shutdown
        .run_until_cancelled(delete_overdue_loop(&server.registry));
    futures::future::join(repair_loop(&server, port), deleting).await;
}

async fn delete_overdue_loop(registry: &Registry) {
    let mut tick = svcnet_runtime::ticks::every(REPAIR_INTERVAL);
    let mut is_failing = false;
    loop {
        tick.tick().await;
        registry.delete_overdue().await;

        let released = registry.release_unused_storage().await;
        if !is_failing && let Err(error) = &released {
            tracing::warn!(
                reason = %error,
                "cannot remove the finalizer of a deleted claim, volume or class"
            );
        }
        is_failing = released.is_err();
    }
}

async fn repair_loop(server: &Server, port: u16) {
    let mut repair_tick = svcnet_runtime::ticks::every(REPAIR_INTERVAL);
    let mut expire_tick = svcnet_runtime::ticks::every(EXPIRY_INTERVAL);
    let servers = &server.registry.servers;
    let mut advertised = servers.advertised.subscribe();
    let mut records = None;

    loop {
        tokio::select! {
            () = servers.changed(&mut records) => repair(server, port).await,
            Ok(()) = advertised.changed() => {
                let address = *advertised.borrow_and_update();
                tracing::info!(%address, "this server's advertised address has changed");
                servers.announce(port);
                repair(server, port).await;
            }
            _ = repair_tick.tick() => repair(server, port).await,
            _ = expire_tick.tick() => {
                test_pod::delete_expired(&server.registry).await;
                expire(&server.registry).await;
                server.tokens.sweep(&server.authority).await;
            }
            () = server.shutdown.cancelled() => return,
        }
    }
}

/// Removes a stopping server from the endpoints of the Service `kubernetes`, if another server can take over.
pub(crate) async fn leave(server: &Server, port: u16) {
    let servers = &server.registry.servers;
    let own = SocketAddr::new(servers.address(), port);
    servers.leave();
    if servers.all(port).contains(&own) {
        return;
    }

    let leaving = async {
        // Other servers restore the endpoint as long as the record exists.
        let mut records = None;
        while servers.announced().contains(&own) {
            _ = tokio::time::timeout(LEAVE_TIMEOUT / 10, servers.changed(&mut records)).await;
        }
        repair(server, port).await;
    };
    if tokio::time::timeout(LEAVE_TIMEOUT, leaving).await.is_ok() {
        tokio::time::sleep(LEAVE_DELAY).await;
    }
}

fn desired(registry: &Registry, port: u16) -> Vec<DesiredObject<'static>> {
    let config = &registry.config;

    let mut desired: Vec<DesiredObject<'static>> = NAMESPACES.into_iter().map(namespace).collect();
    desired.push(service_cidr(&config.service_cidrs));

    if let Some(first) = config.service_cidrs.first().and_then(|c| first_host(*c)) {
        desired.push(service("default", "kubernetes", first, api_service()));
        // A loopback address is unreachable from other hosts, and is not valid in Endpoints.
        if !registry.servers.address().is_loopback() {
            desired.extend(api_endpoints(&registry.servers.all(port)));
        }
    }

    if let Some(dns) = config.cluster_dns.first() {
        desired.push(service(NAMESPACE_SYSTEM, "kube-dns", *dns, dns_service()));
    }

    desired.push(proxy_config());
    for (name, value) in SYSTEM_PRIORITY_CLASSES {
        desired.push(priority_class(name, value));
    }
    desired.push(DesiredObject::new(
        "",
        "configmaps",
        NAMESPACE_SYSTEM,
        reserved_addresses::CONFIG_MAP,
        address_pools::reservation(registry),
    ));

    desired
}

fn namespace(name: &'static str) -> DesiredObject<'static> {
    let labels = json!({"metadata": {"labels": {"kubernetes.io/metadata.name": name}}});
    DesiredObject::new("", "namespaces", "", name, labels)
}

fn priority_class(name: &'static str, value: i64) -> DesiredObject<'static> {
    DesiredObject {
        user_owned: true,
        ..DesiredObject::new(
            "scheduling.k8s.io",
            "priorityclasses",
            "",
            name,
            json!({"value": value}),
        )
    }
}

/// The default ServiceCIDR. If the flag changes, the existing one is kept for the Services that use it. Once
/// a user deletes it, it is removed with the last of those Services, and recreated with the new ranges.
fn service_cidr(cidrs: &[ipnet::IpNet]) -> DesiredObject<'static> {
    let cidrs: Vec<String> = cidrs.iter().map(ToString::to_string).collect();
    DesiredObject {
        user_owned: true,
        ..DesiredObject::new(
            "networking.k8s.io",
            "servicecidrs",
            "",
            DEFAULT_SERVICE_CIDR_NAME,
            json!({"spec": {"cidrs": cidrs}}),
        )
    }
}

/// The ConfigMap that configures the proxies of all nodes.
fn proxy_config() -> DesiredObject<'static> {
    let object = json!({
        "metadata": {"labels": {"app": "kube-proxy"}},
        "data": {"config.conf": PROXY_CONFIG},
    });
    DesiredObject {
        user_owned: true,
        ..DesiredObject::new("", "configmaps", NAMESPACE_SYSTEM, "kube-proxy", object)
    }
}

fn extension_authentication(server: &Server) -> DesiredObject<'static> {
    let object = json!({"data": {
        "client-ca-file": server.authority.pem(),
        "requestheader-allowed-names": json_list(pki::FrontProxy::CLIENT_NAME),
        "requestheader-client-ca-file": server.aggregator.front_proxy.pem,
        "requestheader-extra-headers-prefix": json_list("X-Remote-Extra-"),
        "requestheader-group-headers": json_list("X-Remote-Group"),
        "requestheader-uid-headers": json_list("X-Remote-Uid"),
        "requestheader-username-headers": json_list("X-Remote-User"),
    }});
    DesiredObject::new("", "configmaps", NAMESPACE_SYSTEM, AUTHENTICATION_INFO, object)
}

fn json_list(item: &str) -> String {
    json!([item]).to_string()
}

fn service(
    namespace: &'static str,
    name: &'static str,
    address: IpAddr,
    mut object: Value,
) -> DesiredObject<'static> {
    object["spec"]["clusterIP"] = address.to_string().into();
    DesiredObject {
        immutable: Some("clusterIP"),
        ..DesiredObject::new("", "services", namespace, name, object)
    }
}

fn api_service() -> Value {
    json!({
        "metadata": {"labels": {"component": "apiserver", "provider": "kubernetes"}},
        "spec": {
            "type": "ClusterIP",
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": 6443}],
        },
    })
}

/// The DNS Service. It has no selector: DNS answers at the Service's address on each node, without a proxy.
fn dns_service() -> Value {
    json!({
        "metadata": {
            "labels": {
                "k8s-app": "kube-dns",
                "kubernetes.io/cluster-service": "true",
                "kubernetes.io/name": "CoreDNS",
            },
        },
        "spec": {
            "type": "ClusterIP",
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ],
        },
    })
}

/// The endpoints of the Service `kubernetes`: all servers. A slice has a single set of ports, so if the
/// servers' ports differ, only those that use the first port are listed.
fn api_endpoints(servers: &BTreeSet<SocketAddr>) -> [DesiredObject<'static>; 2] {
    let ports: BTreeSet<u16> = servers.iter().map(SocketAddr::port).collect();
    let mut subsets = Vec::new();
    for &port in &ports {
        let addresses: Vec<Value> = servers
            .iter()
            .filter(|server| server.port() == port)
            .map(|server| json!({"ip": server.ip()}))
            .collect();
        let ports = json!([{"name": "https", "port": port, "protocol": "TCP"}]);
        subsets.push(json!({"addresses": addresses, "ports": ports}));
    }

    let endpoints = json!({
        "metadata": {"labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": subsets,
    });

    let port = ports.first().copied().unwrap_or_default();
    let in_slice: Vec<Value> = servers
        .iter()
        .filter(|server| server.port() == port)
        .map(|server| json!({"addresses": [server.ip()], "conditions": {"ready": true}}))
        .collect();
    let is_v4 = servers.first().is_none_or(SocketAddr::is_ipv4);
    let slice = json!({
        "metadata": {"labels": {LABEL_SERVICE_NAME: "kubernetes"}},
        "addressType": if is_v4 { "IPv4" } else { "IPv6" },
        "endpoints": in_slice,
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    });

    [
        DesiredObject::new("", "endpoints", "default", "kubernetes", endpoints),
        DesiredObject {
            immutable: Some("addressType"),
            ..DesiredObject::new(
                "discovery.k8s.io",
                "endpointslices",
                "default",
                "kubernetes",
                slice,
            )
        },
    ]
}

pub(crate) async fn ensure(registry: &Registry, desired: &DesiredObject<'_>) -> Result<(), ApiError> {
    let Some(kind) = by_resource(desired.group, "v1", desired.plural) else {
        return Ok(());
    };

    let Some(entry) = registry.get(kind, desired.namespace, desired.name) else {
        return create(registry, desired.request(Verb::Create, kind), &desired.object).await;
    };
    if desired.user_owned {
        return Ok(());
    }

    let observed = object::parse(&entry)?;
    if contains(&observed, &desired.object) || object::is_terminating(&observed) {
        return Ok(());
    }

    if desired.immutable_value(&observed) != desired.immutable_value(&desired.object) {
        let options = DeleteOptions::default();
        registry
            .delete(desired.request(Verb::Delete, kind), &options)
            .await?;
        return create(registry, desired.request(Verb::Create, kind), &desired.object).await;
    }

    registry
        .modify(desired.request(Verb::Update, kind), |old| {
            let mut new = old.clone();
            overlay(&mut new, &desired.object);
            Ok(new)
        })
        .await?;
    Ok(())
}

async fn create(registry: &Registry, request: WriteRequest, object: &Value) -> Result<(), ApiError> {
    let mut object = object.clone();
    object["apiVersion"] = request.kind.api_version().into();
    object["kind"] = request.kind.kind.into();
    registry.create(request, object).await.map(|_| ())
}

/// Whether a value contains everything in `desired`. Maps may have additional keys, at any depth.
fn contains(observed: &Value, desired: &Value) -> bool {
    match (observed, desired) {
        (Value::Object(observed), Value::Object(desired)) => desired.iter().all(|(key, value)| {
            observed
                .get(key)
                .is_some_and(|observed| contains(observed, value))
        }),
        (Value::Array(observed), Value::Array(desired)) => {
            observed.len() == desired.len()
                && observed
                    .iter()
                    .zip(desired)
                    .all(|(observed, desired)| contains(observed, desired))
        }
        (observed, desired) => observed == desired,
    }
}

fn overlay(observed: &mut Value, desired: &Value) {
    match (observed, desired) {
        (Value::Object(observed), Value::Object(desired)) => {
            for (key, value) in desired {
                overlay(observed.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (observed, desired) if !contains(observed, desired) => *observed = desired.clone(),
        _ => {}
    }
}

/// When this server last wrote the object, by its own clock: timestamps of clients may be wrong. Each write
/// that changes an object has a time in its managed fields.
fn last_written(object: &Value) -> Option<Timestamp> {
    let metadata = object.get("metadata")?;
    metadata
        .list("managedFields")
        .iter()
        .map(|write| write.text("time"))
        .chain([metadata.text("creationTimestamp")])
        .filter_map(|time| time.parse().ok())
        .max()
}

/// Deletes objects that are older than the TTL of their kind.
async fn expire(registry: &Registry) {
    for kind in stored_kinds() {
        if let Some(lifetime) = kind.lifetime {
            expire_kind(registry, kind, lifetime).await;
        }
    }
}

async fn expire_kind(registry: &Registry, kind: &'static Kind, lifetime: Duration) {
    let limit = Timestamp::now() - lifetime;
    for object in registry.objects(Some(kind), None) {
        if last_written(&object).is_none_or(|at| at > limit) {
            continue;
        }

        let namespace = object::meta_text(&object, "namespace");
        let name = object::meta_text(&object, "name");
        let request = WriteRequest::internal(Verb::Delete, kind, namespace, name);
        match registry.delete(request, &DeleteOptions::default()).await {
            Err(error) if error.reason != Reason::NotFound => {
                tracing::warn!(object.kind = kind.kind, reason = %error, "cannot delete an expired object");
                return;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last_written_text(event: &Value) -> String {
        last_written(event).unwrap().to_string()
    }

    #[test]
    fn the_age_of_an_object_counts_from_the_last_write_of_the_server() {
        let mut event = json!({
            "metadata": {"creationTimestamp": "2026-01-01T10:00:00Z"},
            "lastTimestamp": "1970-01-01T00:00:00Z",
            "eventTime": "2099-01-01T00:00:00.000000Z",
        });
        assert_eq!(last_written_text(&event), "2026-01-01T10:00:00Z");

        event["metadata"]["managedFields"] =
            json!([{"time": "2026-01-01T10:00:00Z"}, {"time": "2026-01-01T10:30:00Z"}]);
        assert_eq!(last_written_text(&event), "2026-01-01T10:30:00Z");
    }
}
