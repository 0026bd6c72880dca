//! Entrances: the hosts, backends and certificates of one are unknown at all others.

use serde_json::{Value, json};
use svcnet_ingress::desired::Desired;
use svcnet_ingress::explain::{Arrival, Resolution};
use svcnet_ingress::gateway::EntryPoint;
use svcnet_ingress::report::Objects;
use svcnet_ingress::view::ClassName;
use svcnet_model::types::ObjectKey;

use crate::cluster::{Cluster, Get, backend_of, prefix};
use crate::outcome::Outcome::{self, Status};
use crate::outcome::served_by;
use crate::world::issue_certificate;

/// A cluster in which `a` serves `w.test` at the default entrance, and `b` serves `admin.test` at `private`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.entrance("private", false);
    cluster.ingress("w", &[], &[prefix("w.test", "/", "a")]);
    set_admin(&mut cluster, &[], json!({}));
    cluster
}

fn set_admin(cluster: &mut Cluster, annotations: &[(&str, &str)], mut spec: Value) {
    spec["ingressClassName"] = json!("private");
    cluster.ingress_with("admin", annotations, &[prefix("admin.test", "/", "b")], spec);
}

/// Returns the routes with the table of the entrance in place of the default one.
fn private(cluster: &Cluster) -> Desired {
    let mut desired = cluster.desired();
    let table = desired.tables().nth(1).unwrap().clone();
    desired.table = table;
    desired
}

fn get_privately(cluster: &Cluster, url: &str) -> Outcome {
    Get::new(&private(cluster), url).outcome()
}

#[test]
fn a_host_is_served_only_at_its_entrance() {
    let mut cluster = cluster();
    let annotations = [("server-alias", "alias.test"), ("from-to-www-redirect", "true")];
    set_admin(&mut cluster, &annotations, json!({}));

    for host in ["admin.test", "ADMIN.test.:80", "alias.test", "www.admin.test"] {
        let url = format!("http://{host}/");
        assert_eq!(cluster.get(&url), Status(404), "{url}");
        assert_ne!(get_privately(&cluster, &url), Status(404), "{url}");
    }
    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    assert_eq!(get_privately(&cluster, "http://w.test/"), Status(404));
}

#[test]
fn wildcards_default_backends_and_canaries_stay_at_their_entrance() {
    let mut cluster = cluster();
    let class = json!({"ingressClassName": "private"});
    let rules = [prefix("*.test", "/", "b"), prefix("", "/", "b")];
    cluster.ingress_with("wide", &[], &rules, class.clone());

    let fallback = json!({"ingressClassName": "private", "defaultBackend": backend_of("b")});
    cluster.ingress_with("fallback", &[], &[], fallback);

    let canary = [("canary", "true"), ("canary-weight", "100")];
    cluster.ingress_with("canary", &canary, &[prefix("w.test", "/", "b")], class);

    assert_eq!(cluster.get("http://w.test/"), served_by("a"));
    for url in ["http://x.test/", "http://other.example/"] {
        assert_eq!(cluster.get(url), Status(404), "{url}");
        assert_eq!(get_privately(&cluster, url), served_by("b"), "{url}");
    }

    cluster.ingress("public", &[], &[prefix("*.test", "/", "a")]);
    assert_eq!(cluster.get("http://admin.test/"), served_by("a"));
    assert_eq!(get_privately(&cluster, "http://admin.test/"), served_by("b"));
    assert_eq!(cluster.problems("public"), "");
}

#[test]
fn certificates_and_passthrough_stay_at_their_entrance() {
    let mut cluster = cluster();
    let issued = issue_certificate("admin.test");
    cluster.secret("s", &[("tls.crt", &issued.certificate), ("tls.key", &issued.key)]);
    cluster.view.defaults.ssl_passthrough = true;
    let tls = json!({"tls": [{"hosts": ["admin.test"], "secretName": "s"}]});
    set_admin(&mut cluster, &[("ssl-passthrough", "true")], tls);

    for (desired, has_host) in [(cluster.desired(), false), (private(&cluster), true)] {
        let choice = desired
            .table
            .tls(EntryPoint::Ingress, Some("admin.test"))
            .unwrap();
        assert_eq!(choice.certificate.is_some(), has_host);
        assert_eq!(desired.table.pass_through("admin.test", 0.5).is_some(), has_host);
    }

    let secret = ObjectKey::new("default", "s");
    assert!(cluster.view.secrets_needed().any(|needed| needed == secret));
}

#[test]
fn no_way_to_select_a_class_falls_back_to_the_default_entrance() {
    let mut cluster = cluster();
    let annotation = [("kubernetes.io/ingress.class", "private")];
    cluster.ingress("old", &annotation, &[prefix("old.test", "/", "b")]);
    assert_eq!(get_privately(&cluster, "http://old.test/"), served_by("b"));

    // The class `nginx` is a default too, and the Ingress `w` has no class.
    cluster.entrance("private", true);
    assert_eq!(cluster.get("http://w.test/"), Status(404));
    assert_eq!(get_privately(&cluster, "http://w.test/"), Status(404));
    assert!(cluster.view.withheld(&ClassName::Default).is_some());

    cluster.view.classes.set(ObjectKey::new("", "private"), None);
    assert_eq!(cluster.get("http://admin.test/"), Status(404));
    assert_eq!(cluster.get("http://old.test/"), Status(404));
}

fn resolve(node_selector: &str, arrival: Arrival<'_>, url: &str) -> Resolution {
    let class = json!({
        "metadata": {"name": "private", "annotations": {"svcnet.io/node-selector": node_selector}},
        "spec": {"controller": "svcnet.io/entrance"},
    });

    let mut objects = Objects::default();
    objects.view = cluster().view;
    objects.add_class(&serde_json::from_value(class).unwrap());
    objects.resolve_at(arrival, url, None, &|_| None).unwrap()
}

#[test]
fn an_explanation_names_the_entrance() {
    let service = "ingress-nginx/svcnet-entrance-private";

    let assumed = resolve("", Arrival::Unknown, "http://admin.test/");
    assert!(assumed.explanation.arrives);
    assert_eq!(assumed.entry.to_string(), service);
    assert_eq!(
        assumed.explanation.steps[0],
        "entrance private, which has no address"
    );

    assert_eq!(
        resolve("", Arrival::Node, "http://admin.test/").explanation.steps[0],
        "Ingress default/admin matches the host, but it is served only at the entrance private, which has no \
         address"
    );
    assert_eq!(
        resolve("", Arrival::Service(service), "http://w.test/")
            .explanation
            .steps[1],
        "Ingress default/w matches the host, but it is served only at the default entrance"
    );
    assert!(
        !resolve("zone in lan", Arrival::Unknown, "http://admin.test/")
            .explanation
            .arrives
    );
}
