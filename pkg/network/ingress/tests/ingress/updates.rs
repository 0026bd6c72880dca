//! A table that is updated incrementally equals one that is built from the final objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use serde_json::{Value, json};
use svcnet_ingress::desired::Changes;
use svcnet_ingress::routing::table::{Endpoints, Name, Table};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Update;

use crate::cluster::{Cluster, Rule, backend_of, prefix, ready};

const HOSTS: [&str; 5] = ["a.test", "b.test", "www.a.test", "*.test", ""];
const SERVICES: [&str; 2] = ["a", "b"];
const PODS: [&str; 3] = ["10.244.0.1", "10.244.0.2", "10.244.0.3"];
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

/// A change of one object. Ingresses are identified by a number.
#[derive(Debug, Clone)]
enum Event {
    SetIngress {
        number: usize,
        hosts: Vec<&'static str>,
        service: &'static str,
        annotations: &'static [(&'static str, &'static str)],
        class: &'static str,
    },
    DeleteIngress(usize),
    SetEndpoints {
        service: &'static str,
        count: usize,
    },
    SetSecret,
    DeleteSecret,
}

fn any_event() -> impl Strategy<Value = Event> {
    let ingress = (
        0..6usize,
        subsequence(HOSTS.to_vec(), 0..=HOSTS.len()),
        select(SERVICES.to_vec()),
        select(ANNOTATIONS.to_vec()),
        select(vec!["nginx", "nginx", "private"]),
    );
    let set_ingress = ingress.prop_map(|(number, hosts, service, annotations, class)| Event::SetIngress {
        number,
        hosts,
        service,
        annotations,
        class,
    });
    let set_endpoints = (select(SERVICES.to_vec()), 0..=PODS.len())
        .prop_map(|(service, count)| Event::SetEndpoints { service, count });

    prop_oneof![
        5 => set_ingress,
        1 => (0..6usize).prop_map(Event::DeleteIngress),
        2 => set_endpoints,
        1 => Just(Event::SetSecret),
        1 => Just(Event::DeleteSecret),
    ]
}

fn ingress_key(number: usize) -> ObjectKey {
    ObjectKey::new("default", format!("i{number}"))
}

/// The fields of an Ingress besides its rules.
fn spec(number: usize) -> Value {
    match number % 3 {
        0 => json!({"defaultBackend": backend_of("a")}),
        1 => json!({"tls": [{"hosts": ["a.test"], "secretName": "users"}]}),
        _ => json!({}),
    }
}

fn apply(cluster: &mut Cluster, event: Event) -> Changes {
    let secret = ObjectKey::new("default", "users");
    match event {
        Event::SetIngress {
            number,
            hosts,
            service,
            annotations,
            class,
        } => {
            let key = ingress_key(number);
            let old = cluster.view.ingresses.get(&key).cloned();
            let path = format!("/{}", number % 2);
            let rules: Vec<Rule<'_>> = hosts.iter().map(|host| prefix(host, &path, service)).collect();

            let mut spec = spec(number);
            spec["ingressClassName"] = json!(class);
            cluster.ingress_with(&key.name, annotations, &rules, spec);
            Changes::of_ingresses([Update { key, old }])
        }

        Event::DeleteIngress(number) => {
            let key = ingress_key(number);
            let old = cluster.view.ingresses.get(&key).cloned();

            cluster.view.ingresses.set(key.clone(), None);
            Changes::of_ingresses([Update { key, old }])
        }

        Event::SetEndpoints { service, count } => {
            let port = if service == "a" { "http" } else { "" };
            cluster.endpoints(service, port, &PODS.map(ready)[..count]);
            Changes::of_services([ObjectKey::new("default", service)])
        }

        Event::SetSecret => {
            cluster.secret("users", &[("auth", "u:{SHA}x")]);
            Changes::of_secret(secret)
        }

        Event::DeleteSecret => {
            cluster.view.secrets.set(secret.clone(), None);
            Changes::of_secret(secret)
        }
    }
}

fn names(table: &Table) -> BTreeMap<&str, &Name> {
    table.names.iter().collect()
}

fn hosts_with_certificates(table: &Table) -> BTreeSet<&String> {
    table.certificates.keys().collect()
}

/// The endpoints that requests can reach.
fn reachable_endpoints(table: &Table) -> Vec<SocketAddr> {
    let names = table.names.iter().map(|(_, name)| name);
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
        cluster.entrance("private", false);
        cluster.view.defaults.ssl_passthrough = true;
        let mut incremental = cluster.desired();

        for event in events {
            let changes = apply(&mut cluster, event);
            incremental.update(&cluster.view, &changes);
            let rebuilt = cluster.desired();

            prop_assert_eq!(&incremental.problems, &rebuilt.problems);

            for (incremental, rebuilt) in incremental.tables().zip(rebuilt.tables()) {
                prop_assert_eq!(names(incremental), names(rebuilt));
                prop_assert_eq!(hosts_with_certificates(incremental), hosts_with_certificates(rebuilt));
                prop_assert_eq!(&incremental.fallback, &rebuilt.fallback);
                prop_assert_eq!(&incremental.passthrough, &rebuilt.passthrough);

                for endpoint in reachable_endpoints(rebuilt) {
                    prop_assert!(incremental.endpoints.contains(&endpoint), "{}", endpoint);
                }
            }
        }
    }
}
