//! Manifests written for ingress-nginx, and the responses that it gives.

use k8s_openapi::api::networking::v1::{Ingress, IngressBackend};
use serde_json::json;
use svcnet_ingress::inspect::report::Objects;
use svcnet_ingress::view::{Service, Slice};
use svcnet_model::types::ObjectKey;

use crate::cluster::ready;
use crate::world::{AUTH, World, pod, world};

const MANIFESTS: &str = include_str!("manifests.yaml");

/// Creates the Services that a manifest names, with pod `a` for `app` and pod `b` for `other`.
fn add_services(w: &mut World, manifest: &str) {
    let mut backends: Vec<IngressBackend> = Vec::new();
    for object in svcnet_api::manifest::objects(manifest).unwrap() {
        let kind = svcnet_api::registry::by_kind(object.api_version(), object.kind()).unwrap();
        let ingress: Ingress = serde_json::from_value(object.check(kind, "default").unwrap()).unwrap();
        let rules = ingress.spec.unwrap().rules.unwrap();
        let paths = rules.into_iter().flat_map(|rule| rule.http.unwrap().paths);
        backends.extend(paths.map(|path| path.backend));
    }

    w.cluster.service("other", json!({"ports": [{"port": 80}]}));
    for service in backends.into_iter().filter_map(|backend| backend.service) {
        let port = service.port.unwrap();
        let name = port.name.unwrap_or_default();
        let number = port.number.unwrap_or(80);
        if service.name != "absent" {
            w.cluster
                .service(&service.name, json!({"ports": [{"name": name, "port": number}]}));
            let address = if service.name == "app" {
                "10.244.0.1"
            } else {
                "10.244.0.2"
            };
            w.cluster.endpoints(&service.name, &name, &[ready(address)]);
        }
    }

    if !w.cluster.view.slices.iter().any(|(key, _)| key.name == "other") {
        w.cluster.endpoints("other", "", &[ready("10.244.0.2")]);
    }
}

/// The service that `auth-url` names: it knows one session.
fn add_auth_service(w: &mut World) {
    pod(AUTH, |request| {
        let status = if request.head.contains("session=in") {
            202
        } else {
            401
        };
        format!("HTTP/1.1 {status} X\r\nX-Auth-Request-User: ann\r\nContent-Length: 0\r\n\r\n")
    });

    let key = ObjectKey::new("auth", "oauth2-proxy");
    let service = json!({"metadata": {"name": key.name}, "spec": {"ports": [{"port": 80}]}});
    let slice = json!({
        "metadata": {"namespace": "auth", "labels": {"kubernetes.io/service-name": key.name}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": 8080}],
        "endpoints": [{"addresses": ["10.244.0.9"]}],
    });

    let service = Service::of(&serde_json::from_value(service).unwrap());
    let slice = Slice::of(&serde_json::from_value(slice).unwrap());
    w.cluster.view.services.set(key.clone(), Some(service));
    w.cluster.view.slices.set(key, slice);
    w.cluster.view.domain = "cluster.local".to_string();
}

/// The words of a command line, with single quotes.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (index, part) in line.split('\'').enumerate() {
        if index % 2 == 1 {
            words.push(part.to_string());
        } else {
            words.extend(part.split_whitespace().map(str::to_string));
        }
    }

    words
}

#[test]
fn public_manifests_get_the_responses_of_ingress_nginx() {
    world(|w| {
        add_auth_service(w);
        w.cluster.secret("passwords", &[("auth", "ann:{PLAIN}secret\n")]);
        let initial = w.cluster.view.clone();
        let mut count = 0;
        let mut failures = Vec::new();

        for case in MANIFESTS.split("\n#= ").skip(1) {
            count += 1;
            w.cluster.view = initial.clone();
            let title = case.lines().next().unwrap();
            let (_, manifest) = case.split_once("\napiVersion").unwrap();
            let manifest = format!("apiVersion{manifest}");

            add_services(w, &manifest);
            let mut objects = Objects::default();
            objects.add_manifest(&manifest).unwrap();
            for (key, ingress) in objects.view.ingresses.iter() {
                w.cluster.view.ingresses.set(key.clone(), Some(ingress.clone()));
            }
            w.apply();

            let mut response = String::new();
            for line in case.lines() {
                if let Some(request) = line.strip_prefix("#$ ") {
                    let words = words(request);
                    let words: Vec<&str> = words.iter().map(String::as_str).collect();
                    response = w.curl(&[&["-i"], &words[..]].concat());
                } else if let Some(expected) = line.strip_prefix("#> ") {
                    let text = if expected == "from other" {
                        "\nb\n"
                    } else {
                        expected
                    };
                    if !response.contains(text) {
                        failures.push(format!("{title}: no {expected:?} in\n{response}"));
                    }
                }
            }
        }

        assert!(failures.is_empty(), "{}", failures.join("\n\n"));
        assert_eq!(count, 24);
    });
}
