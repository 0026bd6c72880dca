//! What the manifests folder deletes, and what it keeps.

use std::fs;

use anyhow::{bail, ensure};
use serde_json::{Value, json};

use super::api::config_map;
use super::host::Host;
use super::sandbox::{self, poll};

pub(super) fn write(host: &Host, file: &str, objects: &[Value]) {
    let folder = host.path("data/manifests");
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(".draft"), list.to_string()).unwrap();
    fs::rename(folder.join(".draft"), folder.join(file)).unwrap();
}

fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

fn service(namespace: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": namespace},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    })
}

fn definition(group: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("widgets.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}

fn widget(group: &str, namespace: &str) -> Value {
    let metadata = json!({"name": "a", "namespace": namespace});
    json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "metadata": metadata})
}

#[test]
fn namespaces_and_definitions_are_deleted_only_without_the_objects_of_others() {
    sandbox::run(|| {
        let mut server = Host::server(1);
        server.start(&[]);
        let api = server.api();
        api.create("/api/v1/namespaces", &namespace("adopted"));

        let mut objects = ["adopted", "shared", "used", "own"].map(namespace).to_vec();
        objects.extend(["used.test", "own.test"].map(definition));
        objects.extend([service("own"), widget("own.test", "own")]);
        write(&server, "app.json", &objects);
        write(&server, "other.json", &[service("shared")]);
        server.await_log("objects=8");
        api.create(
            "/apis/used.test/v1/namespaces/used/widgets",
            &widget("used.test", "used"),
        );

        // A second apply must not forget who has created the Namespaces.
        objects.push(config_map("rest"));
        write(&server, "app.json", &objects);
        server.await_log("objects=9");
        write(&server, "app.json", &[config_map("rest")]);

        for path in [
            "/api/v1/namespaces/own",
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.own.test",
        ] {
            poll(&format!("{path} is deleted"), || {
                let Err(error) = api.get(path) else {
                    bail!("it exists")
                };
                ensure!(format!("{error:#}").contains("not found"), "{error:#}");
                Ok(())
            });
        }
        server.await_log("Namespace adopted is kept, because nothing shows");
        server.await_log("Namespace shared is kept, because a file still has Service shared/web");
        server.await_log("Namespace used is kept, because it still holds Widget used/a");
        server.await_log("widgets.used.test is kept, because it still holds Widget used/a");
        for path in [
            "/api/v1/namespaces/adopted",
            "/api/v1/namespaces/shared/services/web",
            "/apis/used.test/v1/namespaces/used/widgets/a",
        ] {
            assert!(
                api.get(path).unwrap()["metadata"]["deletionTimestamp"].is_null(),
                "{path}"
            );
        }
    });
}
