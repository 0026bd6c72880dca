//! Whether svcnet serves an Ingress or a Gateway. Every node answers every challenge, so the CA would also
//! validate the hosts of objects that svcnet does not serve.

use k8s_openapi::api::networking::v1::IngressClass;
use kube::api::DynamicObject;
use svcnet_model::gateway::CONTROLLER;
use svcnet_model::ingress_class::{self, Owner};
use svcnet_model::read::gateway::controller_name;
use svcnet_model::read::ingress::ClassName;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Change, Index};

/// The class of an object.
#[derive(Debug, PartialEq)]
pub(crate) enum Class {
    Ingress(ClassName),
    Gateway(String),
}

/// The classes that svcnet serves.
#[derive(Debug, Default)]
pub(crate) struct Classes {
    ingress_classes: Index<ServedClass>,
    gateway_classes: Index<()>,
}

#[derive(Debug, PartialEq)]
struct ServedClass {
    is_default: bool,
    is_entrance: bool,
}

impl Classes {
    pub(crate) fn is_synced(&self) -> bool {
        self.ingress_classes.is_synced() && self.gateway_classes.is_synced()
    }

    /// Returns the number of changes.
    pub(crate) fn observe_ingress_classes(&mut self, change: Change<IngressClass>) -> usize {
        let updates = self.ingress_classes.take(change, |class| {
            let is_entrance = match ingress_class::owner(class) {
                Owner::BuiltIn => false,
                Owner::Entrance => true,
                _ => return None,
            };
            Some(ServedClass {
                is_default: ingress_class::is_default(class),
                is_entrance,
            })
        });
        updates.len()
    }

    /// Returns the number of changes.
    pub(crate) fn observe_gateway_classes(&mut self, change: Change<DynamicObject>) -> usize {
        let updates = self.gateway_classes.take(change, |class| {
            if controller_name(&class.data) != CONTROLLER {
                return None;
            }
            Some(())
        });
        updates.len()
    }

    pub(crate) fn is_served(&self, class: &Class) -> bool {
        match class {
            Class::Ingress(ClassName::Spec(name)) => {
                self.ingress_classes.get(&ObjectKey::new("", name)).is_some()
            }
            // The legacy annotation needs no IngressClass, unless it selects an entrance.
            Class::Ingress(ClassName::Annotation(name)) => {
                let class = self.ingress_classes.get(&ObjectKey::new("", name));
                name == ingress_class::BUILT_IN || class.is_some_and(|class| class.is_entrance)
            }
            Class::Ingress(ClassName::Default) => {
                // Ingresses without a class are not served while an entrance is a default.
                let classes = self.ingress_classes.iter().map(|(_, class)| class);
                let defaults: Vec<_> = classes.filter(|class| class.is_default).collect();
                !defaults.is_empty() && defaults.iter().all(|class| !class.is_entrance)
            }
            Class::Gateway(name) => self.gateway_classes.get(&ObjectKey::new("", name)).is_some(),
        }
    }
}
