//! The kinds of networking.k8s.io in kubectl, and `kubectl explain` for every kind.

use std::path::PathBuf;

use http::Method;
use serde_json::{Value, json};

use crate::harness::{RawReply, TestServer, text};

const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";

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

/// Splits a text into lines, and separates the words of each line by single spaces.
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

    // The Ingress that was created without a class has the default class.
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

    let status =
        json!({"status": {"node": "n1", "serviceName": "web", "serviceNamespace": "default"}}).to_string();
    server
        .kubectl(&[
            "patch",
            "servicel2status",
            "l2-abcde",
            "-n",
            "metallb-system",
            "--subresource=status",
            "--type=merge",
            "-p",
            &status,
        ])
        .await;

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
async fn slow_every_kind_is_explained() {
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
    json!({
        "metadata": {"name": name, "annotations": {"ingressclass.kubernetes.io/is-default-class": default}},
        "spec": {"controller": "example.com/a"},
    })
}

/// Creates an Ingress with this class in its spec, and returns the class that is stored.
async fn class_of(server: &TestServer, name: &str, class: Value, annotations: Value) -> Value {
    let mut ingress = json!({
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}},
    });
    if let Some(class) = class.as_str() {
        ingress["spec"]["ingressClassName"] = class.into();
    }

    let created = server.post(INGRESSES, &ingress).await.assert_code(201);

    let entries = created["metadata"]["managedFields"].as_array().unwrap();
    let is_owned = entries
        .iter()
        .any(|entry| entry["fieldsV1"]["f:spec"].get("f:ingressClassName").is_some());
    assert_eq!(is_owned, class.is_string(), "{created}");

    created["spec"]["ingressClassName"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ingress_without_a_class_gets_the_newest_default() {
    let server = TestServer::start().await;
    let classes = "/apis/networking.k8s.io/v1/ingressclasses";

    assert_eq!(
        class_of(&server, "a", Value::Null, Value::Null).await,
        Value::Null
    );
    assert_eq!(
        server.post(classes, &ingress_class("other", "false")).await.code,
        201
    );
    assert_eq!(
        class_of(&server, "b", Value::Null, Value::Null).await,
        Value::Null
    );
    assert_eq!(
        server.post(classes, &ingress_class("z-first", "true")).await.code,
        201
    );
    assert_eq!(class_of(&server, "c", Value::Null, Value::Null).await, "z-first");
    assert_eq!(class_of(&server, "d", json!("mine"), Value::Null).await, "mine");

    let older = json!({"kubernetes.io/ingress.class": "theirs"});
    assert_eq!(class_of(&server, "e", Value::Null, older).await, Value::Null);

    // Creation timestamps have whole seconds.
    let created =
        server.get(&format!("{classes}/z-first")).await.body["metadata"]["creationTimestamp"].clone();
    let mut second = ingress_class("y-second", "true");
    loop {
        let newer = server.post(classes, &second).await.body;
        if newer["metadata"]["creationTimestamp"].as_str() > created.as_str() {
            break;
        }

        server.delete(&format!("{classes}/y-second")).await;
        second = ingress_class("y-second", "true");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    assert_eq!(class_of(&server, "f", Value::Null, Value::Null).await, "y-second");

    // Existing objects do not change.
    let kept = server.get(&format!("{INGRESSES}/a")).await.body;
    let updated = server
        .put(&format!("{INGRESSES}/a"), &kept)
        .await
        .assert_code(200);
    assert_eq!(updated["spec"].get("ingressClassName"), None);

    server.stop().await;
}

/// Methods that discovery does not list for a subresource are refused.
#[tokio::test(flavor = "multi_thread")]
async fn subresources_have_exactly_the_verbs_in_discovery() {
    let server = TestServer::start().await;
    let groups = server.get("/apis").await.body;
    let groups = groups["groups"].as_array().unwrap();
    let paths = groups.iter().map(|group| {
        format!(
            "/apis/{}",
            group["preferredVersion"]["groupVersion"].as_str().unwrap()
        )
    });

    let mut refused = 0;
    for path in paths.chain(["/api/v1".to_string()]) {
        let all = server.get(&path).await.body;
        for resource in all["resources"].as_array().unwrap() {
            let name = resource["name"].as_str().unwrap();
            let verbs = resource["verbs"].as_array().cloned().unwrap_or_default();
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
                let code = server
                    .http(method, &path, "application/merge-patch+json", "{}")
                    .await
                    .code;
                assert_eq!(
                    code == 405,
                    !verbs.contains(&json!(verb)),
                    "{verb} {path}: {code}"
                );
                refused += usize::from(code == 405);
            }
        }
    }

    // `namespaces/finalize` alone accounts for four.
    assert!(refused > 4, "{refused}");

    server.stop().await;
}

async fn get_openapi(server: &TestServer, accept: &str) -> RawReply {
    let headers = [("accept", accept)];
    server.http_raw(Method::GET, "/openapi/v2", &headers, "").await
}

/// Clients that request protobuf get it, by its older name too. Others get JSON.
#[tokio::test(flavor = "multi_thread")]
async fn openapi_v2_is_served_in_json_and_protobuf() {
    let server = TestServer::start().await;

    for accept in ["", "*/*", "application/json", "application/json, */*"] {
        let reply = get_openapi(&server, accept).await;
        assert_eq!(reply.code, 200);
        assert_eq!(reply.headers["content-type"], "application/json");

        let document = reply.json();
        assert_eq!(document["swagger"], "2.0");

        let tag = reply.headers["etag"].to_str().unwrap();
        let again = [("accept", accept), ("if-none-match", tag)];
        assert_eq!(
            server.http_raw(Method::GET, "/openapi/v2", &again, "").await.code,
            304
        );
    }

    for accept in [
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
        "application/com.github.proto-openapi.spec.v2.v1.0+protobuf, application/json",
    ] {
        let reply = get_openapi(&server, accept).await;
        let media = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
        assert_eq!(reply.code, 200);
        assert_eq!(reply.headers["content-type"], media);

        // The document starts with field 1, the version of the format.
        assert_eq!(&reply.body[..5], b"\x0a\x032.0");
    }

    server.stop().await;
}

/// Requests YAML, and checks that the response has this type.
async fn get_yaml(server: &TestServer, path: &str) -> RawReply {
    let reply = server
        .http_raw(Method::GET, path, &[("accept", "application/yaml")], "")
        .await;
    assert_eq!(reply.headers["content-type"], "application/yaml");
    reply
}

fn parse_yaml(reply: &RawReply) -> Value {
    serde_saphyr::from_str(std::str::from_utf8(&reply.body).unwrap()).unwrap()
}

/// Strings that YAML 1.1 would parse as other types stay strings, as keys and as values.
#[tokio::test(flavor = "multi_thread")]
async fn yaml_is_served_on_request() {
    let server = TestServer::start().await;
    let maps = "/api/v1/namespaces/default/configmaps";
    let data = json!({
        "on": "on",
        "y": "y",
        "null": "null",
        "0777": "0777",
        "1e3": "1e3",
        "2026-01-01": "2026-01-01",
        "off": "~",
        "n": "- a",
        "a": "a: b",
        "b": "\tb\n c\n\n",
        "c": "\u{85}\u{feff}",
        "d": "",
    });
    let map = json!({"metadata": {"name": "a"}, "data": data});

    let stored = server.post(maps, &map).await.assert_code(201);

    let object = get_yaml(&server, &format!("{maps}/a")).await;
    assert_eq!(object.code, 200);
    assert_eq!(parse_yaml(&object), stored);

    let text = text(&object.body);
    assert!(
        text.contains("'on': 'on'") || text.contains("\"on\": \"on\""),
        "{text}"
    );

    let list = parse_yaml(&get_yaml(&server, maps).await);
    assert_eq!(list["kind"], "ConfigMapList");
    assert_eq!(list["items"][0]["data"], stored["data"]);

    let refused = get_yaml(&server, &format!("{maps}/b")).await;
    assert_eq!(refused.code, 404);
    assert_eq!(parse_yaml(&refused)["reason"], "NotFound");

    server.stop().await;
}
