//! Several managers write one object.

use svcnet_api::registry::by_kind;

use super::*;

/// An object, as stored between writes.
pub(super) struct Object {
    pub(super) kind: &'static Kind,
    pub(super) stored: Option<Value>,
    minute: u32,
}

/// An entry of the object's managed fields.
#[derive(Debug, PartialEq)]
pub(super) struct Owner {
    name: String,
    operation: Operation,
    paths: Vec<String>,
}

impl Owner {
    fn new(name: &str, operation: Operation, paths: &[&str]) -> Self {
        Self {
            name: name.to_string(),
            operation,
            paths: paths.iter().map(ToString::to_string).collect(),
        }
    }
}

impl Object {
    pub(super) fn new(api_version: &str, kind: &str) -> Self {
        Self {
            kind: by_kind(api_version, kind).unwrap(),
            stored: None,
            minute: 0,
        }
    }

    pub(super) fn service() -> Self {
        Self::new("v1", "Service")
    }

    fn now(&mut self) -> String {
        self.minute += 1;
        format!("2026-11-27T00:{:02}:00Z", self.minute)
    }

    pub(super) fn apply_to(
        &mut self,
        manager: &str,
        subresource: &Subresource,
        configuration: &Value,
        force: bool,
    ) -> Result<(), ApiError> {
        let now = self.now();
        let writer = Writer {
            kind: self.kind,
            schema: None,
            versions: None,
            subresource,
            manager,
            now: &now,
        };

        let mut applied = json!({
            "apiVersion": self.kind.api_version(),
            "kind": self.kind.kind,
            "metadata": {"name": "web", "namespace": "default"},
        });
        json_patch::merge(&mut applied, configuration);

        let live = self.stored.clone().unwrap_or_else(|| empty(self.kind));
        let mut new = apply(writer, &live, &applied, force)?;
        svcnet_api::schema::prune(self.kind, &mut new);
        self.stored = Some(new);
        Ok(())
    }

    pub(super) fn apply(&mut self, manager: &str, configuration: &Value) -> Result<(), ApiError> {
        self.apply_to(manager, &Subresource::None, configuration, false)
    }

    pub(super) fn update(&mut self, manager: &str, change: impl FnOnce(&mut Value)) {
        let now = self.now();
        let writer = Writer {
            kind: self.kind,
            schema: None,
            versions: None,
            subresource: &Subresource::None,
            manager,
            now: &now,
        };

        let mut new = self.stored.clone().unwrap_or_else(|| {
            json!({
                "apiVersion": "v1",
                "kind": self.kind.kind,
                "metadata": {"name": "web", "namespace": "default"},
            })
        });
        change(&mut new);

        match &self.stored {
            Some(live) => update(writer, live, &mut new),
            None => create(writer, Given::of(writer.kind, &new), &mut new),
        }
        self.stored = Some(new);
    }

    pub(super) fn at(&self, pointer: &str) -> Value {
        self.stored
            .as_ref()
            .unwrap()
            .pointer(pointer)
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn owners(&self) -> Vec<Owner> {
        let owners = Owners::of(self.stored.as_ref().unwrap()).unwrap();
        owners
            .entries
            .into_iter()
            .map(|(manager, entry)| Owner {
                name: manager.name,
                operation: manager.operation,
                paths: entry.fields.paths().iter().map(ToString::to_string).collect(),
            })
            .collect()
    }

    fn owned_by(&self, name: &str, operation: Operation) -> Vec<String> {
        self.owners()
            .into_iter()
            .find(|owner| owner.name == name && owner.operation == operation)
            .map(|owner| owner.paths)
            .unwrap_or_default()
    }
}

fn ports(items: Value) -> Value {
    json!({"spec": {"ports": items}})
}

#[test]
fn a_created_object_has_managed_fields_as_in_kubernetes() {
    let mut object = Object::service();
    object.update("kubectl-create", |new| {
        new["metadata"]["labels"] = json!({"app": "web"});
        new["metadata"]["creationTimestamp"] = json!("2026-11-27T00:00:00Z");
        new["spec"] = json!({
            "type": "ClusterIP",
            "selector": {"app": "web"},
            "sessionAffinity": "None",
            "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}],
        });
        new["status"] = json!({"loadBalancer": {}});
    });

    assert_eq!(
        object.at("/metadata/managedFields"),
        json!([{
            "manager": "kubectl-create",
            "operation": "Update",
            "apiVersion": "v1",
            "time": "2026-11-27T00:01:00Z",
            "fieldsType": "FieldsV1",
            "fieldsV1": {
                "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                "f:spec": {
                    "f:ports": {
                        ".": {},
                        "k:{\"port\":80,\"protocol\":\"TCP\"}": {
                            ".": {},
                            "f:name": {},
                            "f:port": {},
                            "f:protocol": {},
                            "f:targetPort": {},
                        },
                    },
                    "f:selector": {},
                    "f:sessionAffinity": {},
                    "f:type": {},
                },
            },
        }])
    );
}

#[test]
fn creators_do_not_own_fields_that_every_object_has() {
    let mut pod = Object::new("v1", "Pod");
    pod.update("kubelet", |new| {
        new["spec"] = json!({"containers": [{"name": "c", "image": "i"}], "securityContext": {}});
    });
    let container = ".spec.containers[name=\"c\"]";

    assert_eq!(
        pod.owned_by("kubelet", Operation::Update),
        [
            container.to_string(),
            format!("{container}.image"),
            format!("{container}.name"),
            ".spec.securityContext".to_string()
        ]
    );

    let mut pool = Object::new("metallb.io/v1beta1", "IPAddressPool");
    pool.update("kubectl", |new| {
        new["spec"] = json!({"addresses": ["10.0.0.0/24"]})
    });

    assert_eq!(
        pool.owned_by("kubectl", Operation::Update),
        [".spec", ".spec.addresses"]
    );
}

#[test]
fn an_update_takes_changed_fields_and_drops_removed_ones() {
    let mut object = Object::service();
    object.update("a", |new| {
        new["metadata"]["labels"] = json!({"x": "1", "y": "1"});
        new["spec"] = json!({"type": "ClusterIP"});
    });
    object.update("b", |new| new["metadata"]["labels"]["x"] = json!("2"));

    assert_eq!(
        object.owned_by("a", Operation::Update),
        [".metadata.labels", ".metadata.labels.y", ".spec.type"]
    );
    assert_eq!(object.owned_by("b", Operation::Update), [".metadata.labels.x"]);

    object.update("c", |new| {
        _ = new["metadata"].as_object_mut().unwrap().remove("labels")
    });
    assert_eq!(
        object.owners(),
        [Owner::new("a", Operation::Update, &[".spec.type"])]
    );

    let before = object.at("/metadata/managedFields");
    object.update("c", |_| {});
    assert_eq!(
        object.at("/metadata/managedFields"),
        before,
        "a manager that changes nothing owns nothing"
    );
}

#[test]
fn managed_fields_survive_clients_that_omit_them_and_can_be_reset() {
    let mut object = Object::service();
    object.update("a", |new| new["metadata"]["labels"] = json!({"x": "1"}));
    object.update("b", |new| {
        new["metadata"].as_object_mut().unwrap().remove("managedFields");
        new["metadata"]["labels"]["y"] = json!("1");
    });

    assert_eq!(
        object.owned_by("a", Operation::Update),
        [".metadata.labels", ".metadata.labels.x"]
    );

    object.update("b", |new| {
        new["metadata"]["managedFields"] = json!([{"manager": "x", "operation": "Steal"}])
    });
    assert_eq!(
        object.owned_by("b", Operation::Update),
        [".metadata.labels.y"],
        "nonsense changes nothing"
    );

    for reset in [json!([]), json!([{}])] {
        let mut object = Object {
            stored: object.stored.clone(),
            ..Object::service()
        };
        object.update("b", |new| new["metadata"]["managedFields"] = reset);

        assert_eq!(object.at("/metadata/managedFields"), Value::Null);

        object.update("b", |new| new["metadata"]["labels"]["z"] = json!("1"));
        assert_eq!(
            object.owners(),
            [],
            "owners are not tracked before the next apply"
        );

        object
            .apply("c", &json!({"metadata": {"labels": {"new": "1"}}}))
            .unwrap();
        assert_eq!(
            object.owned_by("before-first-apply", Operation::Update),
            [
                ".metadata.labels",
                ".metadata.labels.x",
                ".metadata.labels.y",
                ".metadata.labels.z"
            ]
        );
    }
}

#[test]
fn writers_of_the_object_do_not_own_its_status() {
    let mut object = Object::service();
    object.update("a", |new| {
        new["spec"] = json!({"type": "LoadBalancer"});
        new["status"] = json!({"loadBalancer": {"ingress": [{"ip": "1.2.3.4"}]}});
    });

    assert_eq!(object.owned_by("a", Operation::Update), [".spec.type"]);

    let status = json!({
        "spec": {"type": "NodePort"},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    object
        .apply_to("b", &Subresource::Status, &status, false)
        .unwrap();
    let ready = ".status.conditions[type=\"Ready\"]";

    assert_eq!(
        object.owned_by("b", Operation::Apply),
        [
            ready.to_string(),
            format!("{ready}.status"),
            format!("{ready}.type")
        ]
    );
    assert_eq!(object.at("/metadata/managedFields/0/subresource"), "status");
}

#[test]
fn fields_no_longer_applied_are_removed_unless_others_own_them() {
    let mut object = Object::service();
    object
        .apply(
            "a",
            &json!({"metadata": {"labels": {"x": "1", "y": "1"}}, "spec": {"type": "NodePort"}}),
        )
        .unwrap();
    object
        .apply("b", &json!({"metadata": {"labels": {"y": "1"}}}))
        .unwrap();
    object.update("c", |new| new["metadata"]["labels"]["z"] = json!("1"));
    object.apply("a", &json!({"spec": {"type": "NodePort"}})).unwrap();

    assert_eq!(object.at("/metadata/labels"), json!({"y": "1", "z": "1"}));

    object.apply("b", &json!({})).unwrap();
    assert_eq!(object.at("/metadata/labels"), json!({"z": "1"}));

    let owners = object.owners();
    let [applier, updater] = &owners[..] else {
        panic!("a manager that applies nothing owns nothing: {owners:?}");
    };
    assert_eq!(applier.name, "a");
    assert_eq!(applier.operation, Operation::Apply);
    assert_eq!(updater.name, "c");
    assert_eq!(updater.operation, Operation::Update);
    assert_eq!(object.at("/spec/type"), "NodePort");
}

#[test]
fn conflicts_are_refused_in_kubernetes_words_unless_forced() {
    let mut object = Object::service();
    object.update("kubectl-edit", |new| {
        new["spec"] =
            json!({"type": "ClusterIP", "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]});
    });
    let desired = ports(json!([{"port": 80, "targetPort": 81}]));
    let error = object.apply("kubectl", &desired).unwrap_err();
    let path = ".spec.ports[port=80,protocol=\"TCP\"].targetPort";

    assert_eq!(
        error.message,
        format!("Apply failed with 1 conflict: conflict with \"kubectl-edit\" using v1: {path}")
    );
    assert_eq!(error.reason, Reason::Conflict);
    assert_eq!(
        error.details.unwrap(),
        json!({
            "causes": [{
                "reason": "FieldManagerConflict",
                "message": "conflict with \"kubectl-edit\" using v1",
                "field": path,
            }],
        })
    );

    let mut two_changes = desired.clone();
    two_changes["spec"]["type"] = json!("NodePort");
    assert_eq!(
        object.apply("kubectl", &two_changes).unwrap_err().message,
        format!(
            "Apply failed with 2 conflicts: conflicts with \"kubectl-edit\" using v1:\n- {path}\n- .spec.type"
        )
    );

    object
        .apply_to("kubectl", &Subresource::None, &two_changes, true)
        .unwrap();
    assert_eq!(
        object.at("/spec/ports"),
        json!([{"port": 80, "protocol": "TCP", "targetPort": 81}])
    );
    assert!(
        !object
            .owned_by("kubectl-edit", Operation::Update)
            .contains(&path.to_string())
    );

    let error = object
        .apply("other", &json!({"spec": {"type": "ClusterIP"}}))
        .unwrap_err();
    assert_eq!(
        error.message, "Apply failed with 1 conflict: conflict with \"kubectl\": .spec.type",
        "appliers have no version"
    );
}

#[test]
fn equal_values_are_shared_and_an_update_takes_them_from_appliers() {
    let mut object = Object::service();
    object.apply("a", &json!({"spec": {"type": "NodePort"}})).unwrap();
    object.apply("b", &json!({"spec": {"type": "NodePort"}})).unwrap();
    assert_eq!(object.owned_by("a", Operation::Apply), [".spec.type"]);
    assert_eq!(object.owned_by("b", Operation::Apply), [".spec.type"]);

    object.update("c", |new| new["spec"]["type"] = json!("ClusterIP"));
    assert_eq!(
        object.owners(),
        [Owner::new("c", Operation::Update, &[".spec.type"])]
    );
}

fn port_numbers(object: &Object) -> Vec<i64> {
    object
        .at("/spec/ports")
        .as_array()
        .unwrap()
        .iter()
        .map(|p| p["port"].as_i64().unwrap())
        .collect()
}

fn port(n: u16) -> Value {
    json!({"port": n, "protocol": "TCP", "name": format!("p{n}")})
}

#[test]
fn items_with_keys_are_merged_and_keep_an_order() {
    let mut object = Object::service();
    object
        .apply("a", &ports(json!([port(1), port(2), port(3)])))
        .unwrap();
    object.apply("b", &ports(json!([port(9)]))).unwrap();
    object
        .apply("a", &ports(json!([port(3), port(1), port(5)])))
        .unwrap();

    assert_eq!(port_numbers(&object), [3, 9, 1, 5]);

    let udp = json!([{"port": 1, "protocol": "UDP", "name": "u"}]);
    object.apply("c", &ports(udp)).unwrap();
    assert_eq!(port_numbers(&object).len(), 5, "the protocol is part of the key");

    let error = object
        .apply("d", &ports(json!([{"port": 7}, {"port": 7, "protocol": "TCP"}])))
        .unwrap_err();
    assert_eq!(
        error.message,
        "failed to create typed patch object (default/web; /v1, Kind=Service): .spec.ports: duplicate \
         entries for key [port=7,protocol=\"TCP\"]"
    );

    let mut finalized = Object::service();
    finalized
        .apply("a", &json!({"metadata": {"finalizers": ["x/a"]}}))
        .unwrap();
    finalized
        .apply("b", &json!({"metadata": {"finalizers": ["x/b", "x/a"]}}))
        .unwrap();
    finalized.apply("a", &json!({})).unwrap();

    assert_eq!(finalized.at("/metadata/finalizers"), json!(["x/b", "x/a"]));

    finalized
        .apply("b", &json!({"metadata": {"finalizers": ["x/b"]}}))
        .unwrap();
    assert_eq!(finalized.at("/metadata/finalizers"), json!(["x/b"]));
}

#[test]
fn atomic_values_have_one_owner() {
    let mut object = Object::service();
    object
        .apply(
            "a",
            &json!({"spec": {"selector": {"a": "1", "b": "1"}, "externalIPs": ["1.1.1.1"]}}),
        )
        .unwrap();

    assert_eq!(
        object.owned_by("a", Operation::Apply),
        [".spec.externalIPs", ".spec.selector"]
    );

    let error = object
        .apply("b", &json!({"spec": {"selector": {"a": "1"}}}))
        .unwrap_err();
    assert!(
        error.message.ends_with("conflict with \"a\": .spec.selector"),
        "{error}"
    );

    object
        .apply("a", &json!({"spec": {"selector": {"b": "1"}}}))
        .unwrap();
    assert_eq!(object.at("/spec/selector"), json!({"b": "1"}));
    assert_eq!(object.at("/spec/externalIPs"), Value::Null);
}

#[test]
fn invalid_configurations_are_refused_in_kubernetes_words() {
    let mut object = Object::service();
    for (configuration, expected) in [
        (
            json!({"spec": {"foo": 1}}),
            ".spec.foo: field not declared in schema",
        ),
        (
            ports(json!([{"port": 80, "foo": 1}])),
            ".spec.ports[port=80,protocol=\"TCP\"].foo: field not declared in schema",
        ),
        (
            ports(json!([{"name": "x"}])),
            ".spec.ports: element 0: associative list with keys has an element that omits key field \"port\" \
             (and doesn't have default value)",
        ),
        (
            ports(json!([{"port": "80"}])),
            ".spec.ports[port=\"80\",protocol=\"TCP\"].port: expected numeric (int or float), got string",
        ),
        (
            json!({"spec": {"type": 5}}),
            ".spec.type: expected string, got &value.valueUnstructured{Value:5}",
        ),
        (
            json!({"spec": {"ports": "x"}}),
            ".spec.ports: expected list, got &{x}",
        ),
    ] {
        let error = object.apply("a", &configuration).unwrap_err();
        let prefix = "failed to create typed patch object (default/web; /v1, Kind=Service): ";
        assert_eq!(error.message, format!("{prefix}{expected}"));
        assert_eq!(error.reason, Reason::Unknown);
    }

    let error = object
        .apply("a", &json!({"metadata": {"managedFields": []}}))
        .unwrap_err();
    assert_eq!(error.message.as_str(), "metadata.managedFields must be nil");
    assert_eq!(error.reason, Reason::BadRequest);
}

#[test]
fn kubectl_migrates_from_client_side_apply_and_updates_its_annotation() {
    let mut object = Object::service();
    let annotation = "kubectl.kubernetes.io/last-applied-configuration";
    let last = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"type": "ClusterIP", "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]},
    });
    object.update("kubectl-client-side-apply", |new| {
        *new = last.clone();
        new["metadata"]["annotations"] = json!({annotation: last.to_string()});
    });
    let desired =
        json!({"spec": {"type": "ClusterIP", "ports": [{"port": 80, "protocol": "TCP", "targetPort": 90}]}});

    assert_eq!(
        object.apply("argo", &desired).unwrap_err().reason,
        Reason::Conflict
    );

    object.apply("kubectl", &desired).unwrap();
    let annotations = object.at("/metadata/annotations");
    let last_applied: Value = serde_json::from_str(annotations[annotation].as_str().unwrap()).unwrap();

    assert_eq!(last_applied["spec"], desired["spec"]);

    // Fields that others have changed since belong to them.
    object.update("kubectl-edit", |new| {
        new["spec"]["ports"][0]["targetPort"] = json!(91)
    });
    let error = object.apply("kubectl", &desired).unwrap_err();

    assert!(
        error.message.contains("conflict with \"kubectl-edit\" using v1"),
        "{error}"
    );
}

#[test]
fn the_oldest_updaters_are_merged() {
    let mut object = Object::service();
    for i in 0..15 {
        object.update(&format!("m{i:02}"), |new| {
            new["metadata"]["labels"][format!("l{i:02}")] = json!("1")
        });
    }

    let owners = object.owners();
    assert_eq!(owners.len(), 10);
    assert!(owners.iter().all(|owner| owner.operation == Operation::Update));
    assert_eq!(owners[0].name, "ancient-changes");
    assert_eq!(owners[9].name, "m14");
    assert_eq!(object.owned_by("ancient-changes", Operation::Update).len(), 7);
}
