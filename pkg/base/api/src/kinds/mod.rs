//! One file for each kind: its table entry, defaults and checks.

pub(crate) mod admission_registration;
#[cfg(test)]
mod answers_tests;
pub(crate) mod api_service;
pub(crate) mod bgp;
pub(crate) mod certificate_signing_request;
pub(crate) mod conditions;
pub(crate) mod config_map;
pub(crate) mod csi_driver;
pub(crate) mod csi_node;
pub(crate) mod custom_resource_definition;
pub(crate) mod endpoint_slice;
pub(crate) mod endpoints;
pub(crate) mod event;
pub(crate) mod gateway;
pub(crate) mod horizontal_pod_autoscaler;
pub(crate) mod ingress;
pub(crate) mod ingress_class;
pub(crate) mod ip_address;
pub(crate) mod ip_address_pool;
pub(crate) mod l2_advertisement;
pub(crate) mod lease;
pub(crate) mod limit_range;
#[cfg(test)]
mod long_lists_tests;
pub(crate) mod namespace;
pub(crate) mod network_policy;
pub(crate) mod node;
pub(crate) mod pod;
pub(crate) mod pod_disruption_budget;
pub(crate) mod priority_class;
pub(crate) mod rbac;
pub(crate) mod resource_quota;
pub(crate) mod runtime_class;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod service_account;
pub(crate) mod service_cidr;
pub(crate) mod service_l2_status;
pub(crate) mod storage;
pub(crate) mod subresource;
pub mod unstored;
pub(crate) mod workloads;

use crate::columns::{AGE, NAME};
use crate::kind::{Defined, Kind, NameRule};
use crate::{gateway as gateway_api, metallb};

impl Kind {
    /// The default properties of a kind.
    pub(crate) const BASE: Self = Self {
        group: "",
        version: "v1",
        stored_version: None,
        conversion: None,
        kind: "",
        plural: "",
        singular: "",
        short_names: &[],
        categories: &[],
        namespaced: true,
        name_rule: NameRule::Subdomain,
        status: false,
        status_keeps: &[],
        selectable_fields: &[],
        columns: &[NAME, AGE],
        default: |_, _| {},
        default_on_decode: None,
        validate: |_, _| Vec::new(),
        default_after_validation: |_| {},
        evaluates_schema: false,
        usage: None,
        volatile: false,
        lost_on_restart: |_, _| true,
        encrypted: false,
        lifetime: None,
        always_empty: None,
        deprecated: None,
        finalize: false,
        status_on_create: false,
        graceful: false,
        binds: false,
        forwards: false,
        issues_tokens: false,
        scales: false,
        create_on_update: false,
        revision_required: false,
        generation: false,
        labels_count: false,
        undeletable: &[],
        filled_in: &[],
        class: None,
        exclusive_addresses: false,
        returns_deleted: false,
        protection: None,
        defined: None,
    };

    /// The base of a kind that a CustomResourceDefinition defines. The caller sets its names and
    /// subresources, and applies its schema and further columns.
    pub const fn custom(defined: Defined) -> Self {
        Self {
            columns: &[NAME],
            revision_required: true,
            generation: true,
            defined: Some(defined),
            ..Self::BASE
        }
    }

    /// A custom resource of MetalLB.
    pub(crate) const METALLB: Self = Self {
        group: metallb::GROUP,
        version: metallb::VERSION,
        status: true,
        revision_required: true,
        generation: true,
        ..Self::BASE
    };

    /// A custom resource of the Gateway API.
    pub(crate) const GATEWAY_API: Self = Self {
        group: gateway_api::GROUP,
        categories: &["gateway-api"],
        status: true,
        revision_required: true,
        generation: true,
        ..Self::BASE
    };

    /// Derives an older version of this kind, with identical fields.
    pub(crate) const fn older_version(self, version: &'static str) -> Self {
        Self {
            version,
            stored_version: Some(self.version),
            // Its objects are validated in the stored version.
            validate: |_, _| Vec::new(),
            ..self
        }
    }
}
