//! Objects and tokens of each way in which a server stores them, to compare before and after a move.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::access::{Credential, assert_code};
use super::api::{CONFIG_MAPS, config_map, name_of};
use super::host::Host;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.test/v1/namespaces/default/widgets";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const NODES: &str = "/api/v1/nodes";
const COLLECTIONS: [&str; 9] = [
    "/api/v1/namespaces",
    "/api/v1/namespaces/default/serviceaccounts",
    CONFIG_MAPS,
    DEFINITIONS,
    LEASES,
    NODES,
    SECRETS,
    SERVICES,
    WIDGETS,
];
const FILLER_BYTES: usize = 50_000;

pub(super) struct Objects {
    /// The objects, by the path of their collection.
    objects: BTreeMap<&'static str, Vec<Value>>,
    revision: u64,
    token_list: String,
    valid_tokens: [Credential; 2],
    revoked_token: Credential,
}

impl Objects {
    /// Creates objects and tokens, and records them with the existing ones.
    pub(super) fn create(server: &Host) -> Self {
        create_objects(server);

        let revoked = server.create_token(&["--role", "viewer", "--user", "bob"]);
        server.svcnet(&["token", "revoke", "--user", "bob"]).text();
        let valid = [
            server.create_token(&["--role", "viewer", "--user", "alice"]),
            account_token(server),
        ];

        let mut objects = BTreeMap::new();
        for collection in COLLECTIONS {
            objects.insert(collection, server.api().list(collection));
        }

        Self {
            objects,
            revision: server.api().revision(),
            token_list: server.svcnet(&["token", "list"]).text().to_string(),
            valid_tokens: valid.map(Credential::Token),
            revoked_token: Credential::Token(revoked),
        }
    }

    /// The part that a snapshot contains, which has no Leases.
    pub(super) fn in_snapshot(mut self) -> Self {
        self.objects.insert(LEASES, Vec::new());
        self
    }

    /// Asserts that a server has the same objects and tokens. It may have further objects.
    pub(super) fn assert_kept(&self, server: &Host) {
        let api = server.api();
        for collection in COLLECTIONS {
            let stored = api.list(collection);
            for old in &self.objects[collection] {
                let name = name_of(old);
                let new = stored.iter().find(|new| name_of(new) == name);
                let new = new.unwrap_or_else(|| panic!("{collection}/{name} is lost"));

                assert_eq!(
                    lasting_parts(collection, new),
                    lasting_parts(collection, old),
                    "{collection}/{name}"
                );
            }
        }

        assert!(api.revision() >= self.revision, "the revision has gone back");

        assert_eq!(server.svcnet(&["token", "list"]).text(), self.token_list);
        let url = format!("{}/api", server.url());
        for token in &self.valid_tokens {
            assert_code(&url, token, &[200]);
        }
        assert_code(&url, &self.revoked_token, &[401]);
    }
}

/// Creates large ConfigMaps, so that a restore takes several transactions, and long enough to be interrupted.
pub(super) fn create_fillers(server: &Host, count: usize) {
    for number in 0..count {
        let mut map = config_map(&format!("filler-{number}"));
        map["data"] = json!({"text": "x".repeat(FILLER_BYTES)});
        server.api().create(CONFIG_MAPS, &map);
    }
}

pub(super) fn create_service(server: &Host, name: &str) {
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"type": "NodePort", "ports": [{"port": 80}]},
    });
    server.api().create(SERVICES, &service);
}

fn create_objects(server: &Host) {
    let schema = json!({
        "openAPIV3Schema": {
            "type": "object",
            "x-kubernetes-preserve-unknown-fields": true,
        },
    });
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.test"},
        "spec": {
            "group": "example.test",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": schema,
            }],
        },
    });

    let widget = json!({
        "apiVersion": "example.test/v1",
        "kind": "Widget",
        "metadata": {"name": "first"},
        "spec": {"size": 3},
    });

    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "login"},
        "stringData": {"password": "sesame"},
    });

    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "operator"},
        "spec": {"holderIdentity": "operator-1"},
    });

    for (collection, object) in [
        (DEFINITIONS, definition),
        (WIDGETS, widget),
        (SECRETS, secret),
        (LEASES, lease),
    ] {
        server.api().create(collection, &object);
    }
    create_service(server, "web");
}

/// A token that stays valid only if its signing key and its account's UID do.
fn account_token(server: &Host) -> String {
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "metadata": {"name": "default"},
        "spec": {"audiences": []},
    });
    let issued = server.api().create(
        "/api/v1/namespaces/default/serviceaccounts/default/token",
        &request,
    );
    issued["status"]["token"].as_str().unwrap().to_string()
}

/// What neither a controller nor a new revision changes.
fn lasting_parts(collection: &str, object: &Value) -> Value {
    let metadata = &object["metadata"];
    let mut parts = json!({
        "uid": metadata["uid"],
        "created": metadata["creationTimestamp"],
        "data": object["data"],
    });

    // The taints of a Node follow its readiness.
    if collection != NODES {
        parts["spec"] = object["spec"].clone();
    }
    parts
}
