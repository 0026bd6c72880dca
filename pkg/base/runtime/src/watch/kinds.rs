//! The kinds that roles watch. The code for watching each kind is compiled here once, instead of in each
//! role's crate.

use std::any::Any;
use std::path::Path;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR};
use kube::api::DynamicObject;
use svcnet_model::metallb::{IPAddressPool, L2Advertisement};
use svcnet_model::types::{Pod, PodWithRequests};

use crate::WholeObject;
use crate::watch::informer::{Informers, Scope, Watched};
use crate::watch::journal::replay;
use crate::watch::trim;

macro_rules! watched {
    ($($kind:ty $(, trimmed by $trim:path)? $(, if not served: $absence:literal)?;)*) => {
        $(impl Watched for $kind {
            const ABSENCE: Option<&'static str> = {
                let messages: &[&'static str] = &[$($absence)?];
                messages.first().copied()
            };

            fn watch(senders: Box<dyn Any + Send>, scope: Scope, informers: &Informers) {
                if let Ok(senders) = senders.downcast() {
                    informers.watch::<Self>(*senders, &scope);
                }
            }

            fn trim(&mut self) {
                trim::metadata(&mut self.metadata);
                $($trim(self);)?
            }

            fn replay(journal: &Path) -> std::io::Result<Option<Vec<Self>>> {
                replay(journal)
            }
        })*
    };
}

watched!(
    ConfigMap;
    EndpointSlice;
    Endpoints;
    IPAddress;
    IPAddressPool, if not served: "no LoadBalancer addresses: the API does not serve metallb.io/v1beta1";
    Ingress, trimmed by trim::annotated;
    IngressClass;
    L2Advertisement, if not served: "no LoadBalancer addresses: the API does not serve metallb.io/v1beta1";
    Lease;
    Namespace, trimmed by trim::annotated;
    NetworkPolicy, trimmed by trim::annotated;
    Node, trimmed by trim::node;
    Pod, trimmed by trim::pod;
    Service, trimmed by trim::annotated;
    ServiceCIDR, if not served:
        "Services get addresses only from --service-cluster-ip-range: the API does not serve ServiceCIDRs \
         (Kubernetes before 1.33)";
);

impl Watched for PodWithRequests {
    const ABSENCE: Option<&'static str> = None;

    fn watch(senders: Box<dyn Any + Send>, scope: Scope, informers: &Informers) {
        if let Ok(senders) = senders.downcast() {
            informers.watch::<Self>(*senders, &scope);
        }
    }

    fn trim(&mut self) {
        self.pod.trim();
    }

    /// The scheduler decides by the present state only, so its informers have no journal.
    fn replay(_: &Path) -> std::io::Result<Option<Vec<Self>>> {
        Ok(None)
    }
}

/// The kinds of the Gateway API and of BGP. They share one type, whose fields the roles read themselves, to
/// keep the binary small.
impl Watched for DynamicObject {
    const ABSENCE: Option<&'static str> = Some(
        "some kinds of the Gateway API have no effect: the API does not serve them in their current \
         versions, or this user may not list them",
    );
    const MAY_BE_REFUSED: bool = true;

    fn watch(senders: Box<dyn Any + Send>, scope: Scope, informers: &Informers) {
        if let Ok(senders) = senders.downcast() {
            informers.watch_dynamic::<Self>(*senders, &scope);
        }
    }

    fn trim(&mut self) {
        trim::metadata(&mut self.metadata);
        trim::annotations(&mut self.metadata);
    }

    fn replay(journal: &Path) -> std::io::Result<Option<Vec<Self>>> {
        replay(journal)
    }
}

/// Workloads and related kinds, for the controllers of the server.
impl Watched for WholeObject {
    const ABSENCE: Option<&'static str> =
        Some("some workloads do not run: the API does not serve all of their kinds");

    fn watch(senders: Box<dyn Any + Send>, scope: Scope, informers: &Informers) {
        if let Ok(senders) = senders.downcast() {
            informers.watch_dynamic::<Self>(*senders, &scope);
        }
    }

    fn trim(&mut self) {
        trim::metadata(&mut self.metadata);
    }

    fn replay(journal: &Path) -> std::io::Result<Option<Vec<Self>>> {
        replay(journal)
    }
}
