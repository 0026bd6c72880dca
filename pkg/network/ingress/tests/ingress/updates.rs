//! A table that is updated incrementally equals one that is built from the final objects.

use std::net::SocketAddr;

use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::json;
use svcnet_ingress::desired::{Changes, Desired};
use svcnet_ingress::routing::table::{Endpoints, Name};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Update;

use crate::cluster::{Cluster, backend_of};

const HOSTS: [&str; 5] = ["a.test", "b.test", "www.a.test", "*.test", "-"];
const ANNOTATIONS: [&[(&str, &str)]; 13] = [
    &[],
    &[],
    &[("temporal-redirect", "http://n.test")],
    &[("server-alias", "b.test")],
    &[("from-to-www-redirect", "true")],
    &[("canary", "true"), ("canary-weight", "10")],
    &[("auth-type", "basic"), ("auth-secret", "users")],
    &[("auth-url", "http://b.default.svc/check")],
    &[("default-backend", "b")],
    &[("ssl-passthrough", "true")],
    &[("auth-tls-secret", "default/users")],
    &[("app-root", "/x")],
    &[("server-snippet", "deny 10.0.0.1; location /0/x { deny all; }")],
];

/// A change of one object. Each number is an arbitrary selector.
#[derive(Debug)]
struct Event {
    /// Selects an Ingress, the endpoints of a Service, or the Secret.
    kind: usize,
    object: usize,
    variant: usize,
    /// One bit for each of [`HOSTS`].
    hosts: usize,
}

fn any_event() -> impl Strategy<Value = Event> {
    (0..10usize, 0..12usize, 0..26usize, 0..32usize).prop_map(|(kind, object, variant, hosts)| Event {
        kind,
        object,
        variant,
        hosts,
    })
}

fn apply(cluster: &mut Cluster, event: Event) -> Changes {
    let Event {
        kind,
        object,
        variant,
        hosts,
    } = event;
    match kind {
        0..6 => {
            let name = format!("i{}", object % 6);
            let key = ObjectKey::new("default", &name);
            let old = cluster.view.ingresses.get(&key).cloned();
            if kind == 0 {
                cluster.view.ingresses.set(key.clone(), None);
            } else {
                let rule =
                    |n: usize| format!("{} Prefix /{} {}", HOSTS[n], object % 2, ["a", "b"][variant % 2]);
                let rules: Vec<String> = (0..HOSTS.len())
                    .filter(|n| hosts & 1 << n != 0)
                    .map(rule)
                    .collect();
                let rules: Vec<&str> = rules.iter().map(String::as_str).collect();

                let spec = match object % 3 {
                    0 => json!({"defaultBackend": backend_of("a")}),
                    1 => json!({"tls": [{"hosts": ["a.test"], "secretName": "users"}]}),
                    _ => json!({}),
                };
                cluster.ingress_with(&name, ANNOTATIONS[variant % ANNOTATIONS.len()], &rules, spec);
            }
            Changes::of_ingresses([Update { key, old }])
        }
        6 | 7 => {
            let name = ["a", "b"][object % 2];
            let port = ["http", ""][object % 2];
            let pods = ["10.244.0.1", "10.244.0.2", "10.244.0.3"].map(|pod| (pod, true, true));
            cluster.endpoints(name, port, &pods[..variant % 4]);
            Changes::of_services([ObjectKey::new("default", name)])
        }
        _ => {
            let key = ObjectKey::new("default", "users");
            if variant % 2 == 0 {
                cluster.secret("users", &[("auth", "u:{SHA}x")]);
            } else {
                cluster.view.secrets.set(key.clone(), None);
            }
            Changes::of_secret(key)
        }
    }
}

fn dump(desired: &Desired) -> Vec<String> {
    let table = &desired.table;
    let names = table
        .names
        .iter()
        .map(|(name, entry)| format!("{name}: {entry:?}"));
    let certificates = table
        .certificates
        .keys()
        .map(|name| format!("certificate {name}"));
    let mut lines: Vec<String> = names.chain(certificates).collect();
    lines.sort_unstable();
    lines.push(format!("{:?} {:?}", table.fallback, table.passthrough));
    lines.push(format!("{:?}", desired.problems));
    lines
}

/// The endpoints that requests can reach.
fn reachable_endpoints(desired: &Desired) -> Vec<SocketAddr> {
    let names = desired.table.names.iter().map(|(_, name)| name);
    let routes = names.flat_map(|name| match name {
        Name::Serves(host) => &host.routes[..],
        Name::AliasOf(_) | Name::RedirectsTo(_) => &[],
    });
    let backends = routes.flat_map(|route| {
        let canaries = route.canaries.iter().map(|canary| &canary.backend);
        canaries.chain(&route.default_backend).chain([&route.backend])
    });
    let endpoints = backends.filter_map(|backend| match &backend.endpoints {
        Ok(Endpoints::Addresses(addresses)) => Some(addresses.clone()),
        _ => None,
    });
    endpoints.flatten().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn changes_one_by_one_make_the_same_table(events in vec(any_event(), 1..20)) {
        let mut cluster = Cluster::new();
        cluster.view.defaults.ssl_passthrough = true;
        let mut incremental = cluster.desired();

        for event in events {
            let changes = apply(&mut cluster, event);
            incremental.update(&cluster.view, &changes);
            let rebuilt = cluster.desired();
            prop_assert_eq!(dump(&incremental), dump(&rebuilt));
            for endpoint in reachable_endpoints(&rebuilt) {
                prop_assert!(incremental.table.endpoints.contains(&endpoint), "{}", endpoint);
            }
        }
    }
}
