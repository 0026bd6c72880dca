//! Stored objects that no request can write: damaged ones, and those of an earlier release.

use serde_json::{Value, json};
use svcnet_api::registry::by_kind;
use svcnet_api::{ApiError, Fields as _, Reason};
use svcnet_store::{Change, Write};

use crate::auth::User;
use crate::built_in_definitions;
use crate::fuzzing::Bench;
use crate::object::{self, Subresource, Verb};
use crate::registry::replaced::definitions;
use crate::registry::{DeleteOptions, Registry, WriteRequest};

/// Writes an object without validation.
async fn store(registry: &Registry, object: &Value) {
    let kind = by_kind(object.text("apiVersion"), object.text("kind")).unwrap();
    let key = registry.key(kind, "", object::meta_text(object, "name"));
    let write = Write {
        expect: registry.store.get(&key).map(|entry| entry.revision),
        key,
        change: Change::Put(object::template(object)),
        guards: Vec::new(),
    };
    registry.store.commit(write).await.unwrap();
}

/// Creates an object in a dry run.
async fn create(registry: &Registry, user: User, kind: &str) -> Result<(), ApiError> {
    let object = json!({"apiVersion": "v1", "kind": kind});
    let request = WriteRequest {
        user,
        dry_run: true,
        ..WriteRequest::internal(Verb::Create, by_kind("v1", kind).unwrap(), "", "n1")
    };
    registry.create(request, object).await.map(drop)
}

#[test]
fn an_undecodable_admission_configuration_fails_closed() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::new(dir.path());
    let registry = &bench.server.registry;
    let admin = User::new("admin", ["system:masters".to_string()]);
    let node = User::new("system:node:n1", ["system:nodes".to_string()]);

    bench.runtime.block_on(async {
        for (kind, field) in [
            ("MutatingWebhookConfiguration", "webhooks"),
            ("ValidatingWebhookConfiguration", "webhooks"),
            ("MutatingAdmissionPolicy", "spec"),
            ("MutatingAdmissionPolicyBinding", "spec"),
            ("ValidatingAdmissionPolicy", "spec"),
            ("ValidatingAdmissionPolicyBinding", "spec"),
        ] {
            let api_version = "admissionregistration.k8s.io/v1";
            let damaged =
                json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "a"}, field: "?"});
            store(registry, &damaged).await;

            let error = create(registry, admin.clone(), "Namespace").await.unwrap_err();
            assert_eq!(error.reason, Reason::Forbidden, "{error}");
            assert!(error.message.contains("cannot decode"), "{error}");
            assert!(!registry.interceptors.are_readable());
            assert_eq!(create(registry, node.clone(), "Node").await, Ok(()));
            assert_eq!(create(registry, User::apiserver(), "Namespace").await, Ok(()));

            let request = WriteRequest {
                user: admin.clone(),
                ..WriteRequest::internal(Verb::Delete, by_kind(api_version, kind).unwrap(), "", "a")
            };
            registry.delete(request, &DeleteOptions::default()).await.unwrap();
            assert_eq!(create(registry, admin.clone(), "Namespace").await, Ok(()));
        }
    });
}

fn pool_definition(registry: &Registry) -> Value {
    let entry = registry.get(definitions::kind().unwrap(), "", "ipaddresspools.metallb.io");
    object::parse(&entry.unwrap()).unwrap()
}

#[test]
fn definitions_of_an_earlier_release_get_their_schemas() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::new(dir.path());
    let registry = &bench.server.registry;

    bench.runtime.block_on(async {
        built_in_definitions::publish(&bench.server).await;
        let current = pool_definition(registry);

        let mut earlier = current.clone();
        earlier["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        store(registry, &earlier).await;
        assert_ne!(pool_definition(registry)["spec"], current["spec"]);

        built_in_definitions::publish(&bench.server).await;
        assert_eq!(pool_definition(registry)["spec"], current["spec"]);
        assert_eq!(
            pool_definition(registry)["metadata"]["uid"],
            current["metadata"]["uid"]
        );
    });
}

#[test]
fn an_invalid_stored_object_can_lose_its_last_finalizer() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::new(dir.path());
    let registry = &bench.server.registry;

    bench.runtime.block_on(async {
        for (kind, parent, subresource) in [
            ("Node", "metadata", Subresource::None),
            ("Namespace", "spec", Subresource::Finalize),
        ] {
            let metadata = json!({
                "name": "a",
                "labels": {"not a key": ""},
                "deletionTimestamp": "2020-01-01T00:00:00Z",
            });
            let mut invalid = json!({"apiVersion": "v1", "kind": kind, "metadata": metadata});
            invalid[parent]["finalizers"] = json!(["example.com/hold"]);
            store(registry, &invalid).await;

            let kind = by_kind("v1", kind).unwrap();
            let request = WriteRequest {
                subresource,
                ..WriteRequest::internal(Verb::Update, kind, "", "a")
            };
            let released = registry.modify(request, |stored| {
                let mut new = stored.clone();
                new[parent]["finalizers"] = json!([]);
                Ok(new)
            });
            assert_eq!(released.await.map(drop), Ok(()));
            assert!(registry.get(kind, "", "a").is_none());
        }
    });
}
