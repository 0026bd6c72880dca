//! Checks that typed clients can read what the server has accepted. One object that they cannot read blocks
//! every informer of its kind.

use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhookConfiguration,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration,
};
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, LimitRange, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
    PodTemplate, ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde::de::DeserializeOwned;
use serde_json::Value;
use svcnet_api::Kind;
use svcnet_api::metallb::{IPAddressPool, L2Advertisement};

/// Reads an object as its Go or Rust type would. The type names are checked elsewhere.
pub(crate) fn read(kind: &Kind, object: &Value) -> Result<(), serde_json::Error> {
    let mut object = object.clone();
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind.into();

    fn as_type<T: DeserializeOwned>(object: &Value) -> Result<(), serde_json::Error> {
        serde_json::from_slice::<T>(object.to_string().as_bytes()).map(drop)
    }

    macro_rules! types {
        ($($type:ident),* $(,)?) => {
            match kind.kind {
                $(stringify!($type) => as_type::<$type>(&object),)*
                // k8s-openapi has no types for them.
                _ if kind.is_custom() => Ok(()),
                other => unreachable!("invariant: every kind is listed, {other} is not"),
            }
        };
    }

    types!(
        APIService,
        CSIDriver,
        CSINode,
        CSIStorageCapacity,
        CertificateSigningRequest,
        ClusterRole,
        ClusterRoleBinding,
        ConfigMap,
        ControllerRevision,
        CronJob,
        CustomResourceDefinition,
        DaemonSet,
        Deployment,
        EndpointSlice,
        Endpoints,
        Event,
        HorizontalPodAutoscaler,
        IPAddress,
        IPAddressPool,
        Ingress,
        IngressClass,
        Job,
        L2Advertisement,
        Lease,
        LimitRange,
        MutatingAdmissionPolicy,
        MutatingAdmissionPolicyBinding,
        MutatingWebhookConfiguration,
        Namespace,
        NetworkPolicy,
        Node,
        PersistentVolume,
        PersistentVolumeClaim,
        Pod,
        PodDisruptionBudget,
        PodTemplate,
        PriorityClass,
        ReplicaSet,
        ReplicationController,
        ResourceQuota,
        Role,
        RoleBinding,
        RuntimeClass,
        Secret,
        Service,
        ServiceAccount,
        ServiceCIDR,
        StatefulSet,
        StorageClass,
        ValidatingAdmissionPolicy,
        ValidatingAdmissionPolicyBinding,
        ValidatingWebhookConfiguration,
        VolumeAttachment,
        VolumeAttributesClass,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use svcnet_api::{registry, schema};

    use super::*;

    #[test]
    fn every_kind_has_a_type() {
        for kind in registry::stored_kinds().filter(|kind| !kind.is_custom()) {
            assert!(read(kind, &json!({"metadata": 1})).is_err(), "{}", kind.kind);
        }
    }

    /// Go and this server parse times differently: what is accepted must be valid for both.
    #[test]
    fn accepted_times_can_be_read() {
        let lease = registry::by_kind("coordination.k8s.io/v1", "Lease").unwrap();
        let mut accepted = 0;
        for time in [
            "2026-01-01T00:00:00Z",
            "2026-01-01T00:00:00.123456Z",
            "2026-01-01T00:00:00.123456789123Z",
            "2026-01-01T00:00:00,5Z",
            "2026-01-01T00:00:00+02:00",
            "2026-01-01T00:00:00-23:59",
            "2026-01-01T00:00:00+24:00",
            "2026-01-01T00:00:00+25:30",
            "2016-12-31T23:59:60Z",
            "2026-01-01T24:00:00Z",
            "2026-02-30T00:00:00Z",
            "2026-01-01t00:00:00z",
            "2026-01-01 00:00:00Z",
            "0000-01-01T00:00:00Z",
            "0001-01-01T00:00:00Z",
            "9999-12-31T23:59:59.999999999Z",
            "9999-12-31T23:59:59-23:59",
            "0000-01-01T00:00:00+23:59",
            "10000-01-01T00:00:00Z",
            "2026-01-01T00:00:00Z[UTC]",
            "2026-01-01T00:00Z",
            "20260101T000000Z",
            "",
        ] {
            let object = json!({"metadata": {"name": "a"}, "spec": {"renewTime": time}});
            if schema::check(lease, &object).type_error.is_none() {
                accepted += 1;
                read(lease, &object).unwrap_or_else(|why| panic!("{time}: {why}"));
            }
        }

        assert!(accepted > 4, "{accepted}");
    }
}
