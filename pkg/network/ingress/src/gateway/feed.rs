//! Updates the Gateway API view from watches.

use k8s_openapi::api::core::v1::Namespace;
use kube::api::DynamicObject;
use svcnet_runtime::{Change, Informers, ResourceName, Scope};
use tokio::sync::mpsc::Receiver;

use crate::converted::ConvertedWatch;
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

    /// Applies the next change to the view, and returns whether it is relevant. Returns `None` once the
    /// watches have stopped.
    pub(crate) async fn next(&mut self, view: &mut View) -> Option<bool> {
        let keep = self.keep_status;
        let is_unchanged = tokio::select! {
            Some(change) = self.classes.recv() => {
                view.classes.take(change, |object| Some(Object::class(object, keep))).is_empty()
            }
            Some(change) = self.gateways.recv() => {
                view.gateways.take(change, |object| Some(Object::gateway(object, keep))).is_empty()
            }
            Some(change) = self.listener_sets.recv() => {
                view.listener_sets.take(change, |object| Some(Object::listener_set(object, keep))).is_empty()
            }
            Some(change) = self.grants.recv() => {
                view.grants.take(change, |object| Some(grant(object))).is_empty()
            }
            Some(change) = self.tls_policies.recv() => {
                view.tls_policies.take(change, |object| Some(Object::tls_policy(object, keep))).is_empty()
            }
            Some(change) = self.namespaces.recv() => {
                view.namespaces.take(change, |object| Some(labels(object))).is_empty()
            }
            Some(change) = self.http.recv() => change.apply_to(view.routes_mut(RouteKind::Http)).is_empty(),
            Some(change) = self.grpc.recv() => change.apply_to(view.routes_mut(RouteKind::Grpc)).is_empty(),
            Some(change) = self.tls.recv() => change.apply_to(view.routes_mut(RouteKind::Tls)).is_empty(),
            Some(change) = self.tcp.recv() => change.apply_to(view.routes_mut(RouteKind::Tcp)).is_empty(),
            Some(change) = self.udp.recv() => change.apply_to(view.routes_mut(RouteKind::Udp)).is_empty(),
            else => return None,
        };

        Some(!is_unchanged)
    }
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
            && self.routes.iter().all(svcnet_runtime::Index::is_synced)
    }
}
