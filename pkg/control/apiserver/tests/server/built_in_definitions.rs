//! The CustomResourceDefinitions of built-in kinds.

use serde_json::{Value, json};
use svcnet_crd::schema::Schema;
use svcnet_poll::future::wait_until;

use crate::actor::create;
use crate::harness::TestServer;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const POOLS: &str = "/apis/metallb.io/v1beta1/namespaces/metallb-system/ipaddresspools";

/// A definition whose schema would reject every pool.
const UPSTREAM: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ipaddresspools.metallb.io}
spec:
  group: metallb.io
  scope: Namespaced
  names: {plural: ipaddresspools, kind: IPAddressPool}
  versions:
  - name: v9
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, required: [absent], properties: {absent: {type: string}}}}
";

async fn definition(server: &TestServer, name: &str) -> Value {
    server.get(&format!("{DEFINITIONS}/{name}")).await.body
}

#[tokio::test]
async fn built_in_kinds_are_listed_as_established() {
    let server = TestServer::start().await;
    server
        .kubectl(&["wait", "--for=condition=established", "crd", "--all"])
        .await;

    let routes = definition(&server, "httproutes.gateway.networking.k8s.io").await;
    assert_eq!(
        routes["metadata"]["annotations"]["gateway.networking.k8s.io/bundle-version"],
        "v1.6.1"
    );
    assert_eq!(routes["spec"]["versions"][1]["name"], "v1beta1");
    assert_eq!(routes["status"]["storedVersions"], json!(["v1"]));

    let all = server.get(DEFINITIONS).await.body;
    assert_eq!(all["items"].as_array().unwrap().len(), 16);

    // The definitions stay in memory, so they must be small. The upstream ones take megabytes.
    assert!(all.to_string().len() < 100_000);

    let server = TestServer::start_with(server.stop().await, Vec::new()).await;
    assert_eq!(
        definition(&server, "httproutes.gateway.networking.k8s.io").await,
        routes
    );
}

#[tokio::test]
async fn definitions_declare_the_fields_that_are_stored_and_defaulted() {
    let server = TestServer::start().await;
    let routes = "/apis/gateway.networking.k8s.io/v1beta1/namespaces/default/httproutes";
    let route =
        json!({"parentRefs": [{"name": "a"}], "rules": [{"backendRefs": [{"name": "a", "port": 80}]}]});

    for (name, version, path, spec) in [
        (
            "ipaddresspools.metallb.io",
            0,
            POOLS,
            json!({"addresses": ["192.0.2.0/28"]}),
        ),
        ("httproutes.gateway.networking.k8s.io", 1, routes, route),
    ] {
        let stored = create(&server, path, json!({"metadata": {"name": "a"}, "spec": spec})).await;
        assert_ne!(stored["spec"], spec, "{name} has defaults");

        let definition = definition(&server, name).await;
        let source = &definition["spec"]["versions"][version]["schema"]["openAPIV3Schema"];
        assert!(!source.to_string().contains("preserve-unknown-fields"), "{name}");

        let unknown = Schema::new(source).unwrap().prune(&mut stored.clone());
        assert!(unknown.is_empty(), "{name}: {unknown:?}");
    }
}

#[tokio::test]
async fn an_upstream_definition_changes_nothing_and_deletes_no_objects() {
    let server = TestServer::start().await;
    let name = "ipaddresspools.metallb.io";
    let before = definition(&server, name).await;

    for command in [
        &["apply", "-f-"][..],
        &["apply", "--server-side", "-f-"],
        &["replace", "-f-"],
    ] {
        let output = server.kubectl_output(command, UPSTREAM).await;
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {errors}");
        assert!(errors.contains("have no effect"), "{errors}");
        assert_eq!(errors.lines().count(), 1, "{errors}");
        assert_eq!(definition(&server, name).await, before, "{command:?}");
    }

    let pool = json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": {"name": "first"},
        "spec": {"addresses": ["192.0.2.0/28"]},
    });
    assert_eq!(server.post(POOLS, &pool).await.code, 201);

    server.kubectl_with_stdin(&["delete", "-f-"], UPSTREAM).await;
    wait_until("the definition is listed again", async || {
        let now = definition(&server, name).await;
        now["spec"] == before["spec"] && now["metadata"]["uid"] != before["metadata"]["uid"]
    })
    .await;
    assert_eq!(server.get(&format!("{POOLS}/first")).await.code, 200);
}
