//! Updates the Gateway API view from watches.

use k8s_openapi::api::core::v1::Namespace;
use kube::api::DynamicObject;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::{Change, Index, Informers, ResourceName, Scope, Update};
use tokio::sync::mpsc::Receiver;

use crate::converted::{ConvertedChange, ConvertedWatch};
use crate::view::gateway::{
    CLASSES, GATEWAYS, GRANTS, LISTENER_SETS, Object, Route, RouteKind, TLS_POLICIES, View, grant, labels,
};

/// Watches the kinds of the Gateway API.
pub(crate) struct Watches {
    /// Whether to keep the objects' status. Only the process that writes statuses needs it.
    keep_status: bool,
    classes: Receiver<Change<DynamicObject>>,
    gateways: Receiver<Change<DynamicObject>>,
    listener_sets: Receiver<Change<DynamicObject>>,
    http: ConvertedWatch<DynamicObject, Object<Route>>,
    grpc: ConvertedWatch<DynamicObject, Object<Route>>,
    tls: ConvertedWatch<DynamicObject, Object<Route>>,
    tcp: ConvertedWatch<DynamicObject, Object<Route>>,
    udp: ConvertedWatch<DynamicObject, Object<Route>>,
    grants: Receiver<Change<DynamicObject>>,
    tls_policies: Receiver<Change<DynamicObject>>,
    namespaces: Receiver<Change<Namespace>>,
}

/// The objects of one kind that a change has updated.
pub(crate) enum Updates {
    /// Classes, Gateways, ListenerSets or ReferenceGrants, on which any route may depend.
    Shared(UpdatedKeys),
    TlsPolicies(UpdatedKeys),
    Routes(RouteKind, UpdatedKeys),
    Namespaces(UpdatedKeys),
}

#[derive(Default)]
pub(crate) struct UpdatedKeys {
    /// The objects that were added or deleted, or have a new spec.
    pub(crate) specs: Vec<ObjectKey>,
    /// The others, such as those whose status svcnet has written.
    pub(crate) statuses: Vec<ObjectKey>,
}

impl UpdatedKeys {
    pub(crate) fn of<T: PartialEq>(updates: Vec<Update<Object<T>>>, index: &Index<Object<T>>) -> Self {
        let mut keys = Self::default();
        for Update { key, old } in updates {
            match (old, index.get(&key)) {
                (Some(old), Some(new)) if old.created == new.created && old.spec == new.spec => {
                    keys.statuses.push(key)
                }
                _ => keys.specs.push(key),
            }
        }
        keys
    }

    /// Collects the keys of a kind that the view keeps without its status.
    pub(crate) fn of_specs<V>(updates: Vec<Update<V>>) -> Self {
        Self {
            specs: updates.into_iter().map(|update| update.key).collect(),
            statuses: Vec::new(),
        }
    }
}

impl Watches {
    pub(crate) fn subscribe(informers: &Informers, keep_status: bool) -> Self {
        Self {
            keep_status,
            classes: watch(informers, CLASSES),
            gateways: watch(informers, GATEWAYS),
            listener_sets: watch(informers, LISTENER_SETS),
            http: watch_routes(informers, RouteKind::Http, keep_status),
            grpc: watch_routes(informers, RouteKind::Grpc, keep_status),
            tls: watch_routes(informers, RouteKind::Tls, keep_status),
            tcp: watch_routes(informers, RouteKind::Tcp, keep_status),
            udp: watch_routes(informers, RouteKind::Udp, keep_status),
            grants: watch(informers, GRANTS),
            tls_policies: watch(informers, TLS_POLICIES),
            namespaces: informers.subscribe(Scope::default()),
        }
    }

    /// Applies the next change to the view. Returns `None` once the watches have stopped.
    pub(crate) async fn next(&mut self, view: &mut View) -> Option<Updates> {
        let keep = self.keep_status;
        let updates = tokio::select! {
            Some(change) = self.classes.recv() => {
                Updates::Shared(take(&mut view.classes, change, Object::class, keep))
            }
            Some(change) = self.gateways.recv() => {
                Updates::Shared(take(&mut view.gateways, change, Object::gateway, keep))
            }
            Some(change) = self.listener_sets.recv() => {
                Updates::Shared(take(&mut view.listener_sets, change, Object::listener_set, keep))
            }
            Some(change) = self.tls_policies.recv() => {
                Updates::TlsPolicies(take(&mut view.tls_policies, change, Object::tls_policy, keep))
            }
            Some(change) = self.grants.recv() => {
                let updates = view.grants.take(change, |object| Some(grant(object)));
                Updates::Shared(UpdatedKeys::of_specs(updates))
            }
            Some(change) = self.namespaces.recv() => {
                let updates = view.namespaces.take(change, |object| Some(labels(object)));
                Updates::Namespaces(UpdatedKeys::of_specs(updates))
            }
            Some(change) = self.http.recv() => take_routes(view, RouteKind::Http, change),
            Some(change) = self.grpc.recv() => take_routes(view, RouteKind::Grpc, change),
            Some(change) = self.tls.recv() => take_routes(view, RouteKind::Tls, change),
            Some(change) = self.tcp.recv() => take_routes(view, RouteKind::Tcp, change),
            Some(change) = self.udp.recv() => take_routes(view, RouteKind::Udp, change),
            else => return None,
        };
        Some(updates)
    }
}

pub(crate) fn take<T: PartialEq>(
    index: &mut Index<Object<T>>,
    change: Change<DynamicObject>,
    convert: impl Fn(&DynamicObject, bool) -> Object<T>,
    keep_status: bool,
) -> UpdatedKeys {
    let updates = index.take(change, |object| Some(convert(object, keep_status)));
    UpdatedKeys::of(updates, index)
}

fn take_routes(
    view: &mut View,
    kind: RouteKind,
    change: ConvertedChange<DynamicObject, Object<Route>>,
) -> Updates {
    let updates = change.apply_to(view.routes_mut(kind));
    Updates::Routes(kind, UpdatedKeys::of(updates, view.routes_of(kind)))
}

fn watch(informers: &Informers, resource: ResourceName) -> Receiver<Change<DynamicObject>> {
    informers.subscribe(Scope {
        resource: Some(resource),
        ..Scope::default()
    })
}

fn watch_routes(
    informers: &Informers,
    kind: RouteKind,
    keep_status: bool,
) -> ConvertedWatch<DynamicObject, Object<Route>> {
    ConvertedWatch::new(watch(informers, kind.resource()), move |object| {
        Some(Object::route(kind, object, keep_status))
    })
}

impl View {
    /// Whether all initial lists have arrived. They are empty where the API lacks a kind.
    pub(crate) fn is_listed(&self) -> bool {
        self.classes.is_synced()
            && self.gateways.is_synced()
            && self.listener_sets.is_synced()
            && self.grants.is_synced()
            && self.tls_policies.is_synced()
            && self.namespaces.is_synced()
            && self.routes.iter().all(Index::is_synced)
    }
}
