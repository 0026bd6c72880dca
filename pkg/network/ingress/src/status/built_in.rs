//! Creates the GatewayClass and the objects that clients of ingress-nginx expect, and recreates them after a
//! deletion. Existing objects are never changed: they belong to the user.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Service};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::core::Status;
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;
use svcnet_runtime::create;
use tokio::time::{Instant, sleep_until};

use crate::gateway;
use crate::status::pod::LABELS;
use crate::view::View;
use crate::{CONTROLLER, NAMESPACE};

pub(crate) const INGRESS_CLASS: &str = "nginx";
/// How long a deleted object stays absent, so that `kubectl replace --force` can create its replacement.
const RECREATE_DELAY: Duration = Duration::from_secs(2);
/// The delay between attempts, while the namespace is terminating or the new object is not in the view yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between attempts if the API lacks the kind or denies its creation.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The built-in objects, in the order of creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BuiltIn {
    Namespace,
    IngressClass,
    GatewayClass,
    ConfigMap,
    /// Only created while it is needed, because it takes an address from a pool.
    Service,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Exists,
    /// The object is missing, and will be created at this time.
    Due(Instant),
}

pub(crate) struct BuiltInObjects {
    managed: Vec<BuiltIn>,
    states: BTreeMap<BuiltIn, State>,
    /// The earliest deadline.
    wake_at: Option<Instant>,
    has_logged_denial: bool,
}

impl BuiltInObjects {
    pub(crate) fn new(managed: Vec<BuiltIn>) -> Self {
        Self {
            managed,
            states: BTreeMap::new(),
            wake_at: None,
            has_logged_denial: false,
        }
    }

    /// Waits until an object is due, and returns once for each deadline. Cancel-safe.
    pub(crate) async fn until_due(&mut self) {
        match self.wake_at {
            Some(deadline) => sleep_until(deadline).await,
            None => std::future::pending().await,
        }
        self.wake_at = None;
    }

    /// Creates the objects that are due. `needs_service` is true if anything is served at the ingress's
    /// address.
    pub(crate) async fn create_missing(
        &mut self,
        client: &kube::Client,
        view: &View,
        needs_service: bool,
    ) -> Result<(), kube::Error> {
        let mut result = Ok(());
        for object in self.due(view, needs_service, Instant::now()) {
            let mut delay = RETRY_INTERVAL;
            match object.create(client, view).await {
                Ok(()) => tracing::debug!(?object, "created a built-in object"),
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                // Another API server may get the kind or the permission later.
                Err(kube::Error::Api(status))
                    if object == BuiltIn::GatewayClass && matches!(status.code, 403 | 404) =>
                {
                    delay = REFUSED_RETRY_INTERVAL;
                    if status.code == 403 && !self.has_logged_denial {
                        self.has_logged_denial = true;
                        tracing::info!(
                            "cannot create the GatewayClass svcnet: create it to use the Gateway API"
                        );
                    }
                }
                Err(kube::Error::Api(status)) if is_namespace_missing(&status) => {}
                Err(error) => result = result.and(Err(error)),
            }
            self.states.insert(object, State::Due(Instant::now() + delay));
        }

        let deadlines = self.states.values().filter_map(|state| match state {
            State::Exists => None,
            State::Due(deadline) => Some(*deadline),
        });
        self.wake_at = deadlines.min();
        result
    }

    /// Records which objects exist, and returns those to create now.
    fn due(&mut self, view: &View, needs_service: bool, now: Instant) -> Vec<BuiltIn> {
        let mut due = Vec::new();
        for &object in &self.managed {
            let state = match self.states.get(&object) {
                _ if object.exists(view) => State::Exists,
                _ if object == BuiltIn::Service && !needs_service => {
                    self.states.remove(&object);
                    continue;
                }
                Some(State::Exists) => State::Due(now + RECREATE_DELAY),
                Some(state) => *state,
                None => State::Due(now),
            };
            self.states.insert(object, state);
            if matches!(state, State::Due(deadline) if deadline <= now) {
                due.push(object);
            }
        }

        due
    }
}

impl BuiltIn {
    fn exists(self, view: &View) -> bool {
        match self {
            Self::Namespace => view
                .gateway
                .namespaces
                .get(&ObjectKey::new("", NAMESPACE))
                .is_some(),
            Self::IngressClass => view.classes.get(&ObjectKey::new("", INGRESS_CLASS)).is_some(),
            Self::GatewayClass => view
                .gateway
                .classes
                .get(&ObjectKey::new("", gateway::CLASS))
                .is_some(),
            Self::ConfigMap => !view.config_uid.is_empty(),
            Self::Service => view
                .services
                .get(&ObjectKey::new(NAMESPACE, CONTROLLER))
                .is_some(),
        }
    }

    async fn create(self, client: &kube::Client, view: &View) -> Result<(), kube::Error> {
        match self {
            Self::Namespace => create::<Namespace>(client, json!({"metadata": {"name": NAMESPACE}})).await?,
            Self::IngressClass => create::<IngressClass>(client, ingress_class(view)).await?,
            Self::GatewayClass => return gateway::publisher::create_class(client).await,
            Self::ConfigMap => create::<ConfigMap>(client, config_map()).await?,
            Self::Service => create::<Service>(client, service()).await?,
        };

        Ok(())
    }
}

/// Whether a creation failed because its namespace is missing or terminating.
pub(crate) fn is_namespace_missing(status: &Status) -> bool {
    status.code == 404
        || status
            .details
            .iter()
            .flat_map(|details| &details.causes)
            .any(|cause| cause.reason == "NamespaceTerminating")
}

/// Metadata that lets a default installation of the ingress-nginx chart adopt an object. Helm refuses to
/// install over objects without it.
fn metadata(name: &str, namespace: Option<&str>, extra_annotations: &[(&str, &str)]) -> Value {
    let mut labels = LABELS.to_vec();
    labels.push(("app.kubernetes.io/managed-by", "Helm"));

    let mut annotations = vec![
        ("meta.helm.sh/release-name", "ingress-nginx"),
        ("meta.helm.sh/release-namespace", NAMESPACE),
    ];
    annotations.extend_from_slice(extra_annotations);

    json!({
        "name": name,
        "namespace": namespace,
        "labels": Value::from_iter(labels),
        "annotations": Value::from_iter(annotations),
    })
}

fn ingress_class(view: &View) -> Value {
    let mut annotations = Vec::new();
    // The newest default class wins, so this one would displace the user's.
    if !view.classes.iter().any(|(_, class)| class.is_default) {
        annotations.push(("ingressclass.kubernetes.io/is-default-class", "true"));
    }

    json!({
        "metadata": metadata(INGRESS_CLASS, None, &annotations),
        "spec": {"controller": "k8s.io/ingress-nginx"},
    })
}

fn config_map() -> Value {
    // Without this annotation, `kubectl apply` prints a warning.
    let applied = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": CONTROLLER, "namespace": NAMESPACE},
    })
    .to_string();
    let annotations = [(
        "kubectl.kubernetes.io/last-applied-configuration",
        applied.as_str(),
    )];

    json!({"metadata": metadata(CONTROLLER, Some(NAMESPACE), &annotations)})
}

fn service() -> Value {
    json!({
        "metadata": metadata(CONTROLLER, Some(NAMESPACE), &[]),
        "spec": {
            "type": "LoadBalancer",
            // Preserves the client's address.
            "externalTrafficPolicy": "Local",
            "selector": Value::from_iter(LABELS),
            "ports": [
                {"name": "http", "port": 80, "targetPort": "http", "appProtocol": "http"},
                {"name": "https", "port": 443, "targetPort": "https", "appProtocol": "https"},
            ],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Class;

    fn add_class(view: &mut View, name: &str) {
        let class = Class {
            controller: name.to_string(),
            is_default: true,
        };
        view.classes.set(ObjectKey::new("", name), Some(class));
    }

    #[test]
    fn objects_are_created_at_once_and_after_a_deletion_with_a_delay() {
        let mut objects = BuiltInObjects::new(vec![BuiltIn::IngressClass, BuiltIn::Service]);
        let mut view = View::default();
        let now = Instant::now();
        assert_eq!(objects.due(&view, false, now), [BuiltIn::IngressClass]);

        add_class(&mut view, INGRESS_CLASS);
        assert_eq!(objects.due(&view, true, now), [BuiltIn::Service]);

        let deleted = View::default();
        assert_eq!(objects.due(&deleted, false, now), []);
        assert_eq!(
            objects.due(&deleted, false, now + RECREATE_DELAY),
            [BuiltIn::IngressClass]
        );
    }

    fn creates_default_class(view: &View) -> bool {
        let object = serde_json::from_value(ingress_class(view)).unwrap();
        Class::of(&object).is_default
    }

    #[test]
    fn the_class_does_not_displace_another_default() {
        let mut view = View::default();
        assert!(creates_default_class(&view));

        add_class(&mut view, "traefik");
        assert!(!creates_default_class(&view));
    }
}
