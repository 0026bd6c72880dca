//! Whether svcnet serves an Ingress or a Gateway. Every node answers every challenge, so the CA would also
//! validate the hosts of objects that svcnet does not serve.

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::api::DynamicObject;
use serde_json::Value;
use svcnet_model::ingress_class::{self, Owner};
use svcnet_model::types::ObjectKey;
use svcnet_model::{Fields as _, gateway};
use svcnet_runtime::{Change, Index};

const ANNOTATION_CLASS: &str = "kubernetes.io/ingress.class";
const ANNOTATION_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

/// The class of an object.
#[derive(Debug, PartialEq)]
pub(crate) enum Class {
    Ingress(String),
    /// The legacy annotation, which needs no IngressClass.
    Annotated(String),
    DefaultIngress,
    Gateway(String),
}

/// The classes that svcnet serves.
#[derive(Debug, Default)]
pub(crate) struct Classes {
    /// Whether each is a default.
    of_ingresses: Index<bool>,
    of_gateways: Index<()>,
}

impl Class {
    pub(crate) fn of_ingress(ingress: &Ingress) -> Self {
        let named = ingress
            .spec
            .as_ref()
            .and_then(|spec| spec.ingress_class_name.clone());
        let annotated = ingress
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(ANNOTATION_CLASS));

        match (named, annotated) {
            (Some(name), _) => Self::Ingress(name),
            (None, Some(name)) => Self::Annotated(name.clone()),
            (None, None) => Self::DefaultIngress,
        }
    }

    pub(crate) fn of_gateway(gateway: &DynamicObject) -> Self {
        Self::Gateway(spec(gateway).text("gatewayClassName").to_string())
    }
}

impl Classes {
    pub(crate) fn is_synced(&self) -> bool {
        self.of_ingresses.is_synced() && self.of_gateways.is_synced()
    }

    /// Returns the number of changes.
    pub(crate) fn observe_ingress_classes(&mut self, change: Change<IngressClass>) -> usize {
        let updates = self.of_ingresses.take(change, |class| {
            if ingress_class::owner(class) != Owner::BuiltIn {
                return None;
            }

            let is_default = class
                .metadata
                .annotations
                .as_ref()
                .and_then(|all| all.get(ANNOTATION_DEFAULT))
                .is_some_and(|value| value == "true");
            Some(is_default)
        });
        updates.len()
    }

    /// Returns the number of changes.
    pub(crate) fn observe_gateway_classes(&mut self, change: Change<DynamicObject>) -> usize {
        let updates = self.of_gateways.take(change, |class| {
            if spec(class).text("controllerName") != gateway::CONTROLLER {
                return None;
            }
            Some(())
        });
        updates.len()
    }

    pub(crate) fn is_served(&self, class: &Class) -> bool {
        match class {
            Class::Ingress(name) => self.of_ingresses.get(&ObjectKey::new("", name)).is_some(),
            Class::Annotated(name) => name == ingress_class::BUILT_IN,
            Class::DefaultIngress => self.of_ingresses.iter().any(|(_, is_default)| *is_default),
            Class::Gateway(name) => self.of_gateways.get(&ObjectKey::new("", name)).is_some(),
        }
    }
}

/// The `spec` of a Gateway API object; `null` if it has none.
pub(crate) fn spec(object: &DynamicObject) -> &Value {
    object.data.get("spec").unwrap_or(&Value::Null)
}
