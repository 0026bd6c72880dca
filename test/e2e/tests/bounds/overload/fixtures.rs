//! The users, custom kinds and small objects that the load needs.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::{Value, json};
use svcnet_api::Fields as _;

use super::cases::SMALL;
use super::shapes::Target;
use crate::bounds::client::{Api, Client, Protocol};
use crate::bounds::until;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const TENANTS: usize = 6;
const USERS_WITHOUT_ROLES: usize = 2;

/// One of the concurrent clients. Several share a user.
pub(super) struct Worker {
    pub(super) client: Client,
    pub(super) protocol: Protocol,
    pub(super) is_tenant: bool,
}

pub(super) async fn create_namespace(admin: &Api, name: &str) -> Result<()> {
    admin
        .create("/api/v1/namespaces", &json!({"metadata": {"name": name}}))
        .await?;
    Ok(())
}

/// Creates a ServiceAccount that has ClusterRoles in `namespace`. The account is in a namespace of its own,
/// because those of one namespace share their limits.
pub(super) async fn create_user(
    client: &Client,
    admin: &Api,
    namespace: &str,
    name: &str,
    roles: &[&str],
) -> Result<Client> {
    create_namespace(admin, name).await?;
    let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
    admin
        .create(&accounts, &json!({"metadata": {"name": name}}))
        .await?;

    for role in roles {
        let binding = json!({
            "metadata": {"name": format!("{name}-{role}")},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "ServiceAccount", "namespace": name, "name": name}],
        });
        admin
            .create(&format!("{RBAC}/namespaces/{namespace}/rolebindings"), &binding)
            .await?;
    }

    let request = json!({"spec": {"expirationSeconds": 86_400}});
    let token = admin
        .create(&format!("{accounts}/{name}/token"), &request)
        .await?;
    Ok(client.with_token(token["status"].text("token")))
}

/// Tenants have the role `edit`, and may also write endpoints and use the test's own kinds.
pub(super) async fn create_workers(client: &Client, admin: &Api, count: usize) -> Result<Vec<Worker>> {
    let role = json!({
        "metadata": {"name": "load"},
        "rules": [
            {"apiGroups": ["load.test", "remote.test"], "resources": ["*"], "verbs": ["*"]},
            {
                "apiGroups": ["", "discovery.k8s.io"],
                "resources": ["endpoints", "endpointslices"],
                "verbs": ["*"],
            },
        ],
    });
    admin.create(&format!("{RBAC}/clusterroles"), &role).await?;

    let mut users = Vec::new();
    for index in 0..TENANTS + USERS_WITHOUT_ROLES {
        let is_tenant = index < TENANTS;
        let roles: &[&str] = if is_tenant { &["edit", "load"] } else { &[] };
        let user = create_user(client, admin, "load", &format!("user{index}"), roles).await?;
        users.push((user, is_tenant));
    }

    let mut workers = Vec::new();
    for index in 0..count {
        let (client, is_tenant) = users[index % users.len()].clone();
        // Each user has clients of both versions.
        let round = index / users.len();
        let protocol = if (index + round).is_multiple_of(2) {
            Protocol::Http1
        } else {
            Protocol::Http2
        };
        workers.push(Worker {
            client,
            protocol,
            is_tenant,
        });
    }
    Ok(workers)
}

/// Returns the resourceVersions of the custom objects, which cannot be updated without them.
pub(super) async fn create_objects(admin: &Api) -> Result<BTreeMap<Target, Value>> {
    let blob = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let port_list = json!({
        "type": "object",
        "properties": {
            "groups": {
                "type": "array",
                "maxItems": 10,
                "items": {
                    "type": "array",
                    "maxItems": 400,
                    "items": {"type": "integer"},
                    "x-kubernetes-validations": [{"rule": "self.all(a, self.exists_one(b, a == b))"}],
                },
            },
        },
    });

    for (kind, plural, schema) in [("Blob", "blobs", blob), ("PortList", "portlists", port_list)] {
        let definition = json!({
            "metadata": {"name": format!("{plural}.load.test")},
            "spec": {
                "group": "load.test",
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [{
                    "name": "v1",
                    "served": true,
                    "storage": true,
                    "schema": {"openAPIV3Schema": schema},
                }],
            },
        });
        admin
            .create(
                "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
                &definition,
            )
            .await?;
    }

    let mut versions = BTreeMap::new();
    for target in Target::UPDATED {
        until("the kind is served", async || {
            admin.get(target.collection()).await
        })
        .await?;
        let object = admin.create(target.collection(), &target.base(SMALL)).await?;
        if matches!(target, Target::Blob | Target::PortList) {
            versions.insert(target, object["metadata"]["resourceVersion"].clone());
        }
    }

    let account = "/api/v1/namespaces/load/serviceaccounts/default";
    until("pods have a ServiceAccount", async || admin.get(account).await).await?;
    Ok(versions)
}
