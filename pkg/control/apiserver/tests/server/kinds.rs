//! The kinds of networking.k8s.io in kubectl, and `kubectl explain` for every kind.

use std::path::PathBuf;

use http::Method;
use serde_json::{Value, json};

use crate::harness::TestServer;

const CLASS: &str = "
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: nginx, annotations: {ingressclass.kubernetes.io/is-default-class: \"true\"}}
spec:
  controller: k8s.io/ingress-nginx
  parameters: {apiGroup: example.com, kind: Params, name: external}
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 10.96.5.5}
spec:
  parentRef: {group: gateway.networking.k8s.io, resource: gateways, namespace: edge, name: front}
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more}
spec: {cidrs: [10.200.0.0/24, \"fd00:200::/112\"]}
---
apiVersion: metallb.io/v1beta1
kind: ServiceL2Status
metadata: {name: l2-abcde, namespace: metallb-system}
spec: {}
";

/// All versions of kubectl in the directory of the one on the PATH, oldest first.
fn kubectl_versions() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let first = std::env::split_paths(&path)
        .map(|dir| dir.join("kubectl"))
        .find(|file| file.exists());
    let Some(first) = first.and_then(|file| file.canonicalize().ok()) else {
        return Vec::new();
    };
    let siblings = std::fs::read_dir(first.parent().unwrap()).unwrap();
    let mut found: Vec<PathBuf> = siblings.map(|entry| entry.unwrap().path()).collect();
    found.retain(|file| {
        let name = file
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        name.starts_with("kubectl.1.")
    });
    found.sort();
    found
}

/// A line with its words separated by single spaces.
fn normalized_lines(text: &str) -> Vec<String> {
    text.lines()
        .map(|text_line| text_line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn ingresses_are_created_and_shown() {
    let server = TestServer::start().await;
    server.kubectl_with_stdin(&["apply", "-f", "-"], CLASS).await;
    let plain = server
        .kubectl(&["create", "ingress", "plain", "--rule=a.example.com/*=web:80"])
        .await;
    assert_eq!(plain.trim(), "ingress.networking.k8s.io/plain created");

    let secure = [
        "create",
        "ingress",
        "secure",
        "--class=nginx",
        "--rule=b.example.com/api=web:http,tls=cert",
        "--default-backend=web:80",
    ];
    server.kubectl(&secure).await;

    // Since 1.32, kubectl sends this in protobuf. Older versions must work too.
    for (index, kubectl) in kubectl_versions().iter().enumerate() {
        let name = format!("v{index}");
        server
            .kubectl_with_binary(
                kubectl,
                &["create", "ingress", &name, "--rule=c.example.com/=web:80"],
            )
            .await;
    }

    // It has the default class.
    let table = normalized_lines(&server.kubectl(&["get", "ing"]).await);
    assert_eq!(table[0], "NAME CLASS HOSTS ADDRESS PORTS AGE");
    assert!(
        table
            .iter()
            .any(|text_line| text_line.starts_with("plain nginx a.example.com 80 ")),
        "{table:#?}"
    );
    assert!(
        table
            .iter()
            .any(|text_line| text_line.starts_with("secure nginx b.example.com 80, 443 ")),
        "{table:#?}"
    );

    let described = normalized_lines(&server.kubectl(&["describe", "ingress", "secure"]).await);
    for line in [
        "Ingress Class: nginx",
        "cert terminates b.example.com",
        "/api web:http (<error: services \"web\" not found>)",
    ] {
        assert!(
            described.iter().any(|text_line| text_line == line),
            "{line} in {described:#?}"
        );
    }

    let wrong = server
        .kubectl_error(&["create", "ingress", "wrong", "--rule=10.0.0.1/=web:80"], "")
        .await;
    assert!(
        wrong.contains(
            "spec.rules[0].host: Invalid value: \"10.0.0.1\": must be a DNS name, not an IP address"
        ),
        "{wrong}"
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_kinds_are_shown_as_in_kubernetes() {
    let server = TestServer::start().await;
    server.kubectl_with_stdin(&["apply", "-f", "-"], CLASS).await;
    for (kind, head, row) in [
        (
            "ingressclass",
            "NAME CONTROLLER PARAMETERS AGE",
            "nginx (default) k8s.io/ingress-nginx Params.example.com/external ",
        ),
        (
            "ip",
            "NAME PARENTREF AGE",
            "10.96.5.5 gateways.gateway.networking.k8s.io/edge/front ",
        ),
        (
            "servicecidrs",
            "NAME CIDRS AGE",
            "more 10.200.0.0/24,fd00:200::/112 ",
        ),
        ("servicecidrs", "NAME CIDRS AGE", "kubernetes 10.96.0.0/12 "),
    ] {
        let table = normalized_lines(&server.kubectl(&["get", kind]).await);
        assert_eq!(table[0], head);
        assert!(
            table.iter().any(|text_line| text_line.starts_with(row)),
            "{row} in {table:#?}"
        );
    }

    let status = ["patch", "servicel2status", "l2-abcde", "-n", "metallb-system"];
    let status = [
        &status[..],
        &[
            "--subresource=status",
            "--type=merge",
            "-p",
            r#"{"status":{"node":"n1","serviceName":"web","serviceNamespace":"default"}}"#,
        ],
    ]
    .concat();
    server.kubectl(&status).await;

    let table = normalized_lines(&server.kubectl(&["get", "servicel2statuses", "-A"]).await);
    assert_eq!(
        table,
        [
            "NAMESPACE NAME ALLOCATED NODE SERVICE NAME SERVICE NAMESPACE",
            "metallb-system l2-abcde n1 web default",
        ]
    );

    let described = normalized_lines(&server.kubectl(&["describe", "ingressclass", "nginx"]).await);
    assert!(
        described
            .iter()
            .any(|text_line| text_line == "Controller: k8s.io/ingress-nginx"),
        "{described:#?}"
    );

    let described = normalized_lines(&server.kubectl(&["describe", "servicecidr", "more"]).await);
    assert!(
        described
            .iter()
            .any(|text_line| text_line.starts_with("CIDRs: 10.200.0.0/24, fd00:200::/112")),
        "{described:#?}"
    );

    let described = normalized_lines(&server.kubectl(&["describe", "ipaddress", "10.96.5.5"]).await);
    assert!(
        described
            .iter()
            .any(|text_line| text_line == "Resource: gateways"),
        "{described:#?}"
    );

    let refused = server
        .kubectl_error(&["apply", "-f", "-"], &CLASS.replace("10.96.5.5", "10.96.5.05"))
        .await;
    assert!(
        refused.contains("metadata.name: Invalid value: \"10.96.5.05\""),
        "{refused}"
    );

    server.stop().await;
}

fn group_of(resource: &str) -> Option<String> {
    resource.split_once('.').map(|(_, group)| group.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_is_explained() {
    let server = TestServer::start().await;
    let all = kubectl_versions();

    // The oldest version reads /openapi/v2.
    let mut programs: Vec<PathBuf> = all.first().into_iter().chain(all.last()).cloned().collect();
    if programs.is_empty() {
        programs.push(PathBuf::from("kubectl"));
    }

    programs.dedup();
    let resources = server
        .kubectl(&["api-resources", "-o", "name", "--verbs=create"])
        .await;
    let resources: Vec<&str> = resources.split_whitespace().collect();
    assert!(resources.len() >= 18, "{resources:?}");

    for kubectl in &programs {
        // The oldest version takes a second to read the document of all groups: one kind of each is enough
        // there.
        let mut groups = std::collections::HashSet::new();
        let is_newest = all.last().is_none_or(|newest| newest == kubectl);
        for resource in &resources {
            let is_first_of_group = groups.insert(group_of(resource));
            if !is_first_of_group && !is_newest {
                continue;
            }

            let mut args = vec!["explain", "--recursive", resource];
            if *resource == "events.events.k8s.io" {
                // kubectl takes the text after the first `events` for a field of the core group's Event.
                args = vec![
                    "explain",
                    "--recursive",
                    "events",
                    "--api-version=events.k8s.io/v1",
                ];
            }

            let explained = server.kubectl_with_binary(kubectl, &args).await;
            for word in ["KIND:", "VERSION:", "apiVersion", "metadata", "labels"] {
                assert!(
                    explained.contains(word),
                    "{} {resource}: {explained}",
                    kubectl.display()
                );
            }
            assert!(!explained.contains("<empty>"), "{resource}: {explained}");
        }

        let deep = "ingresses.spec.rules.http.paths.backend.service.port.number";
        let explained = server.kubectl_with_binary(kubectl, &["explain", deep]).await;
        assert!(explained.contains("numerical port number"), "{explained}");

        let selectors = "ipaddresspools.spec.serviceAllocation.serviceSelectors.matchExpressions";
        let explained = server.kubectl_with_binary(kubectl, &["explain", selectors]).await;
        assert!(explained.contains("operator"), "{explained}");
    }

    server.stop().await;
}

fn ingress_class(name: &str, default: &str) -> Value {
    json!({"metadata": {"name": name, "annotations": {"ingressclass.kubernetes.io/is-default-class": default}},
            "spec": {"controller": "example.com/a"}})
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ingress_without_a_class_gets_the_newest_default() {
    let server = TestServer::start().await;
    let classes = "/apis/networking.k8s.io/v1/ingressclasses";
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let class_of = async |name: &str, spec: Value, annotations: Value| {
        let mut ingress = json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"defaultBackend": {
                "service": {"name": "web", "port": {"number": 80}}}}});
        if let Some(name) = spec.as_str() {
            ingress["spec"]["ingressClassName"] = name.into();
        }
        let (code, created) = server.post(ingresses, &ingress).await;
        assert_eq!(code, 201, "{created}");
        let owned = created["metadata"]["managedFields"].to_string();
        assert_eq!(owned.contains("ingressClassName"), spec.is_string(), "{owned}");
        created["spec"]["ingressClassName"].clone()
    };

    assert_eq!(class_of("a", Value::Null, Value::Null).await, Value::Null);
    assert_eq!(
        server.post(classes, &ingress_class("other", "false")).await.0,
        201
    );
    assert_eq!(class_of("b", Value::Null, Value::Null).await, Value::Null);
    assert_eq!(
        server.post(classes, &ingress_class("z-first", "true")).await.0,
        201
    );
    assert_eq!(class_of("c", Value::Null, Value::Null).await, "z-first");
    assert_eq!(class_of("d", json!("mine"), Value::Null).await, "mine");

    let older = json!({"kubernetes.io/ingress.class": "theirs"});
    assert_eq!(class_of("e", Value::Null, older).await, Value::Null);

    // Creation timestamps have whole seconds.
    let created = server.get(&format!("{classes}/z-first")).await.1["metadata"]["creationTimestamp"].clone();
    let mut second = ingress_class("y-second", "true");
    loop {
        let (_, newer) = server.post(classes, &second).await;
        if newer["metadata"]["creationTimestamp"].as_str() > created.as_str() {
            break;
        }
        server.delete(&format!("{classes}/y-second")).await;
        second = ingress_class("y-second", "true");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(class_of("f", Value::Null, Value::Null).await, "y-second");

    // Existing objects do not change.
    let (_, kept) = server.get(&format!("{ingresses}/a")).await;
    let (code, updated) = server.put(&format!("{ingresses}/a"), &kept).await;
    assert_eq!((code, updated["spec"].get("ingressClassName")), (200, None));

    server.stop().await;
}

/// Methods that discovery does not list for a subresource are refused.
#[tokio::test(flavor = "multi_thread")]
async fn subresources_have_exactly_the_verbs_in_discovery() {
    let server = TestServer::start().await;
    let (_, groups) = server.get("/apis").await;
    let groups = groups["groups"].as_array().unwrap().iter();
    let paths = groups.map(|group| {
        format!(
            "/apis/{}",
            group["preferredVersion"]["groupVersion"].as_str().unwrap()
        )
    });
    let mut refused = 0;
    for path in paths.chain(["/api/v1".to_string()]) {
        let (_, all) = server.get(&path).await;
        for resource in all["resources"].as_array().unwrap() {
            let name = resource["name"].as_str().unwrap();
            let verbs = resource["verbs"].to_string();
            let Some((plural, subresource)) = name.split_once('/') else {
                continue;
            };
            let namespace = if resource["namespaced"] == true {
                "/namespaces/default"
            } else {
                ""
            };
            let path = format!("{path}{namespace}/{plural}/default/{subresource}");

            for (method, verb) in [
                (Method::GET, "get"),
                (Method::PUT, "update"),
                (Method::PATCH, "patch"),
                (Method::DELETE, "delete"),
                (Method::POST, "create"),
            ] {
                let (code, _) = server
                    .http(method, &path, "application/merge-patch+json", "{}")
                    .await;
                assert_eq!(code == 405, !verbs.contains(verb), "{verb} {path}: {code}");
                refused += usize::from(code == 405);
            }
        }
    }

    // `namespaces/finalize` alone accounts for four.
    assert!(refused > 4, "{refused}");

    server.stop().await;
}

/// Clients that request protobuf get it, by its older name too. Others get JSON.
#[tokio::test(flavor = "multi_thread")]
async fn openapi_v2_is_served_in_json_and_protobuf() {
    let server = TestServer::start().await;
    let get_openapi = async |accept: &str| {
        let headers = [("accept", accept)];
        server.http_raw(Method::GET, "/openapi/v2", &headers, "").await
    };

    for accept in ["", "*/*", "application/json", "application/json, */*"] {
        let (code, headers, body) = get_openapi(accept).await;
        assert_eq!(
            (code, headers["content-type"].to_str().unwrap()),
            (200, "application/json")
        );

        let document: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(document["swagger"], "2.0");
        let tag = headers["etag"].to_str().unwrap();
        let again = [("accept", accept), ("if-none-match", tag)];
        assert_eq!(
            server.http_raw(Method::GET, "/openapi/v2", &again, "").await.0,
            304
        );
    }

    for accept in [
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
        "application/com.github.proto-openapi.spec.v2.v1.0+protobuf, application/json",
    ] {
        let (code, headers, body) = get_openapi(accept).await;
        let media = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
        assert_eq!((code, headers["content-type"].to_str().unwrap()), (200, media));
        // Field 1, the version of the format.
        assert_eq!(&body[..5], b"\x0a\x032.0");
    }

    server.stop().await;
}

/// Strings that YAML 1.1 would parse as other types stay strings, as keys and as values.
#[tokio::test(flavor = "multi_thread")]
async fn yaml_is_served_on_request() {
    let server = TestServer::start().await;
    let maps = "/api/v1/namespaces/default/configmaps";
    let texts = [
        "on",
        "y",
        "null",
        "0777",
        "1e3",
        "2026-01-01",
        "~",
        "- a",
        "a: b",
        "\tb\n c\n\n",
        "\u{85}\u{feff}",
        "",
    ];
    let keys = [
        "on",
        "y",
        "null",
        "0777",
        "1e3",
        "2026-01-01",
        "off",
        "n",
        "a",
        "b",
        "c",
        "d",
    ];
    let data: Value = keys
        .into_iter()
        .zip(texts)
        .map(|(key, text)| (key.to_string(), json!(text)))
        .collect();
    let map = json!({"metadata": {"name": "a"}, "data": data});

    let (code, stored) = server.post(maps, &map).await;
    assert_eq!(code, 201);
    let yaml = async |path: &str| {
        let (code, headers, body) = server
            .http_raw(Method::GET, path, &[("accept", "application/yaml")], "")
            .await;
        assert_eq!(headers["content-type"], "application/yaml");
        let text = String::from_utf8(body.to_vec()).unwrap();
        (code, serde_saphyr::from_str::<Value>(&text).unwrap(), text)
    };

    let (code, object, text) = yaml(&format!("{maps}/a")).await;
    assert_eq!((code, &object), (200, &stored));
    assert!(
        text.contains("'on': 'on'") || text.contains("\"on\": \"on\""),
        "{text}"
    );

    let (_, list, _) = yaml(maps).await;
    assert_eq!(
        (&list["kind"], &list["items"][0]["data"]),
        (&json!("ConfigMapList"), &stored["data"])
    );

    let (code, refused, _) = yaml(&format!("{maps}/b")).await;
    assert_eq!((code, &refused["reason"]), (404, &json!("NotFound")));

    server.stop().await;
}
