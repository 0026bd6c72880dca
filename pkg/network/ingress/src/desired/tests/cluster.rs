//! A cluster that passes its changes through the same steps as the role and the publisher.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, LazyLock};

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;
use svcnet_runtime::{Change, Index};

use crate::dataplane::self_signed;
use crate::desired::{Changes, Desired, desired_with_claims};
use crate::gateway::CONTROLLER;
use crate::gateway::attach::{Attachments, attach, listeners};
use crate::gateway::feed::{UpdatedKeys, Updates, take};
use crate::gateway::status::{Addresses, Planner, Write, plan_with_claims};
use crate::inspect::problems::{ProblemCache, Problems};
use crate::routing::certificate::Certificate;
use crate::routing::table::Table;
use crate::routing::table::gateway_port::GatewayPort;
use crate::view::gateway::{Object, RouteKind, grant, labels};
use crate::view::selection::Selection;
use crate::view::{Class, Ingress, Secret, Service, Slice, View};

const NOW: &str = "2026-01-01T00:00:00Z";
const ADDRESSES: Addresses<'_> = Addresses {
    shared: &[],
    nodes: &[],
    refused: &BTreeMap::new(),
};

static CERTIFICATE: LazyLock<Certificate> = LazyLock::new(|| self_signed().unwrap());

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) view: View,
    pub(super) desired: Desired,
    order: Arc<ClaimOrder>,
    changes: Changes,
    cache: ProblemCache,
    problems: Problems,
    secret_version: i64,
}

/// Builds an object. `name` is `NAMESPACE/NAME`, and `fields` are all but the kind.
pub(super) fn object(kind: &str, name: &str, mut fields: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    fields["kind"] = json!(kind);
    fields["metadata"]["namespace"] = json!(namespace);
    fields["metadata"]["name"] = json!(name);
    fields
}

pub(super) fn deleted(mut object: Value) -> Value {
    object["deleted"] = json!(true);
    object
}

fn change<K: DeserializeOwned>(object: &Value) -> Change<K> {
    let typed = Arc::new(K::deserialize(object).unwrap());
    if object["deleted"] == true {
        Change::Delete(typed)
    } else {
        Change::Apply(typed)
    }
}

fn route_kind(name: &str) -> RouteKind {
    RouteKind::ALL
        .into_iter()
        .find(|kind| kind.name() == name)
        .unwrap()
}

impl Cluster {
    pub(super) fn new() -> Self {
        let mut cluster = Self::default();
        cluster.view.defaults.ssl_passthrough = true;
        let authority = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        for namespace in ["infra", "red"] {
            let data = BTreeMap::from([("ca.crt".to_string(), authority.clone())]);
            cluster
                .view
                .config_maps
                .set(ObjectKey::new(namespace, "ca"), Some(Some(data)));
        }

        cluster.put(&object(
            "GatewayClass",
            "svcnet",
            json!({"spec": {"controllerName": CONTROLLER}}),
        ));
        for (name, controller) in [
            ("nginx", crate::NGINX_CONTROLLER),
            ("private", svcnet_model::ingress_class::CONTROLLER_ENTRANCE),
        ] {
            let class = Class {
                controller: controller.to_string(),
                is_default: false,
            };
            cluster.view.classes.set(ObjectKey::new("", name), Some(class));
        }
        cluster
    }

    pub(super) fn put(&mut self, object: &Value) {
        let view = &mut self.view;
        let changes = match object["kind"].as_str().unwrap() {
            "Ingress" => {
                let updates = view
                    .ingresses
                    .take(change(object), |object| Some(Ingress::of(object)));
                Changes::of_watched_ingresses(view, updates)
            }
            "Service" => {
                let updates = view
                    .services
                    .take(change(object), |object| Some(Service::of(object)));
                Changes {
                    services: updates.into_iter().map(|update| update.key).collect(),
                    ..Changes::default()
                }
            }
            "EndpointSlice" => {
                let updates = view.slices.take(change(object), Slice::of);
                Changes::of_slices(view, updates)
            }
            "Secret" => {
                // The expiry identifies the certificate.
                self.secret_version += 1;
                let certificate = Certificate {
                    key: Arc::new((*CERTIFICATE.key).clone()),
                    names: serde_json::from_value(object["names"].clone()).unwrap(),
                    expires: self.secret_version,
                };
                let mut updates = view.secrets.take(change(object), |object| {
                    Some(Secret {
                        certificate: Ok(certificate.clone()),
                        ..Secret::of(object)
                    })
                });
                updates
                    .pop()
                    .map(|update| Changes::of_secret(update.key))
                    .unwrap_or_default()
            }
            "ConfigMap" => Changes {
                claims: Arc::make_mut(&mut self.order)
                    .observe(change(object))
                    .into_iter()
                    .collect(),
                ..Changes::default()
            },
            kind => Changes::of_gateway_api(self.put_gateway_api(kind, object)),
        };
        self.changes.add(changes);
    }

    fn put_gateway_api(&mut self, kind: &str, object: &Value) -> Updates {
        let view = &mut self.view.gateway;
        match kind {
            "GatewayClass" => Updates::Shared(take(&mut view.classes, change(object), Object::class, true)),
            "Gateway" => Updates::Shared(take(&mut view.gateways, change(object), Object::gateway, true)),
            "ListenerSet" => Updates::Shared(take(
                &mut view.listener_sets,
                change(object),
                Object::listener_set,
                true,
            )),
            "BackendTLSPolicy" => Updates::TlsPolicies(take(
                &mut view.tls_policies,
                change(object),
                Object::tls_policy,
                true,
            )),
            "ReferenceGrant" => Updates::Shared(UpdatedKeys::of_specs(
                view.grants.take(change(object), |object| Some(grant(object))),
            )),
            "Namespace" => Updates::Namespaces(UpdatedKeys::of_specs(
                view.namespaces
                    .take(change(object), |object| Some(labels(object))),
            )),
            kind => {
                let kind = route_kind(kind);
                let keys = take(
                    view.routes_mut(kind),
                    change(object),
                    |object, keep| Object::route(kind, object, keep),
                    true,
                );
                Updates::Routes(kind, keys)
            }
        }
    }

    /// Applies the changes and writes the statuses, whose echo is the next change. Returns the affected
    /// objects.
    pub(super) fn sync(&mut self) -> Selection {
        let changes = std::mem::take(&mut self.changes);
        let affected = self.desired.advance(&self.view, self.order.clone(), &changes);
        self.problems = self
            .cache
            .update(&self.view, &self.desired, affected.clone(), &HashSet::new());

        let has_load_balancer = self.desired.services.has_load_balancer();
        let planner = Planner::new(
            &self.view,
            &self.desired.routes,
            &self.order,
            has_load_balancer,
            ADDRESSES,
        );
        for write in planner.plan(&affected, Some(true), NOW) {
            let view = &mut self.view.gateway;
            let echo = match write.resource.kind {
                "GatewayClass" => Updates::Shared(store(&mut view.classes, write)),
                "Gateway" => Updates::Shared(store(&mut view.gateways, write)),
                "ListenerSet" => Updates::Shared(store(&mut view.listener_sets, write)),
                "BackendTLSPolicy" => Updates::TlsPolicies(store(&mut view.tls_policies, write)),
                kind => Updates::Routes(route_kind(kind), store(view.routes_mut(route_kind(kind)), write)),
            };
            self.changes.add(Changes::of_gateway_api(echo));
        }
        affected
    }

    pub(super) fn assert_equals_fresh_computation(&self) {
        let view = &self.view;
        let fresh = desired_with_claims(view, self.order.clone());
        assert_eq!(self.desired.problems, fresh.problems);
        for (table, fresh) in self.desired.tables().zip(fresh.tables()) {
            assert_same_table(table, fresh);
        }

        let problems = ProblemCache::default().update(view, &fresh, Selection::all(view), &HashSet::new());
        assert_eq!(self.problems, problems);
        assert_eq!(plan_with_claims(view, ADDRESSES, &self.order, NOW), []);

        let counts =
            |attached: Attachments<'_>| Vec::from_iter(attached.listeners.iter().map(|at| at.routes));
        assert_eq!(
            counts(self.desired.routes.resolve(view, listeners(view), &self.order)),
            counts(attach(view))
        );
    }
}

fn store<T: Clone + PartialEq>(index: &mut Index<Object<T>>, write: Write) -> UpdatedKeys {
    let mut object = index.get(&write.key).unwrap().clone();
    object.status = write.status;
    let update = index.set(write.key, Some(object));
    UpdatedKeys::of(Vec::from_iter(update), index)
}

fn assert_same_table(a: &Table, b: &Table) {
    let certificates = |table: &Table| format!("{:?}", BTreeMap::from_iter(table.certificates.iter()));
    assert_eq!(certificates(a), certificates(b));
    assert_eq!(
        BTreeMap::from_iter(a.names.iter()),
        BTreeMap::from_iter(b.names.iter())
    );
    assert_eq!(a.fallback, b.fallback);
    assert_eq!(a.default_backend, b.default_backend);
    assert_eq!(a.endpoints, b.endpoints);
    assert_eq!(a.has_gateways, b.has_gateways);
    assert_eq!(a.gateway.by_hostname, b.gateway.by_hostname);
    assert_eq!(a.gateway.authorized, b.gateway.authorized);
    assert_eq!(a.passthrough, b.passthrough);

    assert_same_port(&a.shared, &b.shared);
    assert_eq!(a.ports.len(), b.ports.len());
    for (number, port) in a.ports.iter() {
        assert_same_port(port, &b.ports[number]);
    }
}

fn assert_same_port(a: &GatewayPort, b: &GatewayPort) {
    assert_eq!(a.number, b.number);
    assert_eq!(format!("{:?}", a.listeners), format!("{:?}", b.listeners));
    assert_eq!(a.routes.by_hostname, b.routes.by_hostname);
    assert_eq!(a.routes.authorized, b.routes.authorized);
    assert_eq!(a.passthrough, b.passthrough);
    assert_eq!(a.terminated, b.terminated);
}
