//! The default objects of each namespace: the ServiceAccount `default`, and the cluster's CA in the ConfigMap
//! `kube-root-ca.crt`, where pods and operators expect it (Kubernetes, pkg/controller/serviceaccount and
//! pkg/controller/certificates/rootcacertpublisher).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use svcnet_api::Reason;
use svcnet_api::registry::by_resource;

use crate::bootstrap::{self, DesiredObject};
use crate::object;
use crate::registry::service_account::DEFAULT;
use crate::server::Server;

const NAME: &str = "kube-root-ca.crt";
const DESCRIPTION: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using \
    internal endpoints such as the internal service IP or kubernetes.default.svc. No other usage is \
    guaranteed across distributions of Kubernetes clusters.";
/// Maximum delay before a changed or deleted object is repaired. New namespaces get theirs immediately.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Publishes until shutdown.
pub(crate) async fn run(server: Arc<Server>) {
    let Some(namespaces) = by_resource("", "v1", "namespaces") else {
        return;
    };

    let mut publisher = Publisher::default();
    while !server.shutdown.is_cancelled() {
        let store = &server.registry.store;
        let changes = store.watch(server.registry.collection(namespaces), store.revision());
        publisher.publish(&server).await;

        let changed = async {
            match changes {
                Ok(mut changes) => _ = changes.changed().await,
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            () = changed => {}
            () = tokio::time::sleep(REPAIR_INTERVAL) => {}
            () = server.shutdown.cancelled() => {}
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Publisher {
    /// The revision at which each object was last checked.
    checked: HashMap<ObjectId, u64>,
    /// Objects whose failure was logged.
    failing: BTreeSet<ObjectId>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ObjectId {
    namespace: String,
    object: DefaultObject,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum DefaultObject {
    ServiceAccount,
    RootCa,
}

impl DefaultObject {
    fn plural(self) -> &'static str {
        match self {
            Self::ServiceAccount => "serviceaccounts",
            Self::RootCa => "configmaps",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::ServiceAccount => DEFAULT,
            Self::RootCa => NAME,
        }
    }
}

impl Publisher {
    /// Puts the objects into each namespace that is not being deleted.
    pub(crate) async fn publish(&mut self, server: &Server) {
        let registry = &server.registry;
        let mut checked = HashMap::new();
        for namespace in registry.objects(by_resource("", "v1", "namespaces"), None) {
            if object::is_terminating(&namespace) {
                continue;
            }

            let namespace = object::meta_text(&namespace, "name");
            for object in [DefaultObject::ServiceAccount, DefaultObject::RootCa] {
                let Some(kind) = by_resource("", "v1", object.plural()) else {
                    continue;
                };

                let revision = registry
                    .get(kind, namespace, object.name())
                    .map(|entry| entry.revision);
                let id = ObjectId {
                    namespace: namespace.to_string(),
                    object,
                };
                let is_unchanged = revision.is_some() && self.checked.get(&id) == revision.as_ref();
                if !is_unchanged && !self.ensure(server, &id).await {
                    continue;
                }

                // An object that was just written has a newer revision, and is checked again next time.
                if let Some(revision) = revision {
                    checked.insert(id, revision);
                }
            }
        }
        self.checked = checked;
    }

    /// Creates or repairs an object, and returns whether that succeeded.
    async fn ensure(&mut self, server: &Server, id: &ObjectId) -> bool {
        let namespace = &id.namespace;
        let name = id.object.name();
        let object = match id.object {
            DefaultObject::RootCa => json!({
                "metadata": {"annotations": {"kubernetes.io/description": DESCRIPTION}},
                "data": {"ca.crt": server.authority.pem()},
            }),
            // The account's fields are left to users.
            DefaultObject::ServiceAccount => json!({}),
        };

        let desired = DesiredObject::new("", id.object.plural(), namespace, name, object);
        let Err(error) = bootstrap::ensure(&server.registry, &desired).await else {
            self.failing.remove(id);
            return true;
        };

        // The namespace is being deleted, or another server wrote the object first.
        let is_expected = matches!(
            error.reason,
            Reason::AlreadyExists | Reason::Conflict | Reason::Forbidden | Reason::NotFound
        );
        if is_expected {
            return false;
        }

        let is_first_failure = self.failing.insert(id.clone());
        if is_first_failure {
            tracing::warn!(
                object.ns = namespace, object.name = name, reason = %error,
                "cannot create a namespace's default object"
            );
        }
        false
    }
}
