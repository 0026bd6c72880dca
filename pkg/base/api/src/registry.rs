//! The table of kinds.

use serde_json::Value;

use crate::field::FieldError;
use crate::kind::Kind;
use crate::kinds::event::view;
use crate::rules::without_preexisting;
use crate::{kinds, metadata};

pub use crate::kinds::priority_class::SYSTEM_PRIORITY_CLASSES;
pub use crate::kinds::subresource::{EVICTION, SCALE, TOKEN_REQUEST};

static KINDS: [Kind; 78] = [
    kinds::namespace::KIND,
    kinds::node::KIND,
    kinds::pod::KIND,
    kinds::service::KIND,
    kinds::endpoints::KIND,
    kinds::config_map::KIND,
    kinds::secret::KIND,
    kinds::event::KIND,
    kinds::endpoint_slice::KIND,
    kinds::lease::KIND,
    kinds::network_policy::KIND,
    kinds::ingress::KIND,
    kinds::ingress_class::KIND,
    kinds::service_cidr::KIND,
    kinds::ip_address::KIND,
    kinds::runtime_class::KIND,
    kinds::csi_driver::KIND,
    kinds::csi_node::KIND,
    kinds::ip_address_pool::KIND,
    kinds::l2_advertisement::KIND,
    kinds::service_l2_status::KIND,
    kinds::bgp::ADVERTISEMENT,
    kinds::bgp::COMMUNITY,
    kinds::bgp::PEER,
    kinds::gateway::gateway_class::KIND,
    kinds::gateway::GATEWAY,
    kinds::gateway::LISTENER_SET,
    kinds::gateway::HTTP_ROUTE,
    kinds::gateway::GRPC_ROUTE,
    kinds::gateway::TLS_ROUTE,
    kinds::gateway::TCP_ROUTE,
    kinds::gateway::UDP_ROUTE,
    kinds::gateway::REFERENCE_GRANT,
    kinds::gateway::BACKEND_TLS_POLICY,
    kinds::gateway::gateway_class::KIND.older_version("v1beta1"),
    kinds::gateway::GATEWAY.older_version("v1beta1"),
    kinds::gateway::HTTP_ROUTE.older_version("v1beta1"),
    kinds::gateway::REFERENCE_GRANT.older_version("v1beta1"),
    kinds::gateway::GRPC_ROUTE.older_version("v1alpha2"),
    kinds::gateway::TLS_ROUTE.older_version("v1alpha2"),
    kinds::gateway::TCP_ROUTE.older_version("v1alpha2"),
    kinds::gateway::UDP_ROUTE.older_version("v1alpha2"),
    kinds::event::view::KIND,
    kinds::service_account::KIND,
    kinds::workloads::replication_controller::KIND,
    kinds::workloads::deployment::KIND,
    kinds::workloads::replica_set::KIND,
    kinds::workloads::stateful_set::KIND,
    kinds::workloads::daemon_set::KIND,
    kinds::workloads::controller_revision::KIND,
    kinds::workloads::job::KIND,
    kinds::workloads::cron_job::KIND,
    kinds::workloads::pod_template::KIND,
    kinds::storage::claim::KIND,
    kinds::storage::volume::KIND,
    kinds::storage::class::KIND,
    kinds::pod_disruption_budget::KIND,
    kinds::horizontal_pod_autoscaler::KIND,
    kinds::horizontal_pod_autoscaler::v1::KIND,
    kinds::priority_class::KIND,
    kinds::limit_range::KIND,
    kinds::resource_quota::KIND,
    kinds::rbac::ROLE,
    kinds::rbac::ROLE_BINDING,
    kinds::rbac::CLUSTER_ROLE,
    kinds::rbac::CLUSTER_ROLE_BINDING,
    kinds::custom_resource_definition::KIND,
    kinds::admission_registration::MUTATING_WEBHOOKS,
    kinds::admission_registration::VALIDATING_WEBHOOKS,
    kinds::admission_registration::POLICY,
    kinds::admission_registration::POLICY_BINDING,
    kinds::admission_registration::MUTATING_POLICY,
    kinds::admission_registration::MUTATING_POLICY_BINDING,
    kinds::api_service::KIND,
    kinds::certificate_signing_request::KIND,
    kinds::storage::attachment::KIND,
    kinds::storage::capacity::KIND,
    kinds::storage::attributes_class::KIND,
];

impl Kind {
    /// All errors of an object. `old` is the stored object on update, for immutable fields. An update may
    /// keep the errors that the stored object has outside its metadata.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        // The metadata of a view is validated with the stored kind.
        let mut errors = if self.is_view() {
            Vec::new()
        } else {
            metadata::validate(self, new, old)
        };

        let mut kind_errors = (self.validate)(new, old);
        if let Some(old) = old {
            kind_errors = without_preexisting(kind_errors, || (self.validate)(old, Some(old)));
        }

        errors.extend(kind_errors);
        errors
    }

    /// The errors of an object as clients see them.
    #[cfg(test)]
    pub(crate) fn messages(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        self.validate(new, old).iter().map(ToString::to_string).collect()
    }

    /// Whether the kind serves objects that are stored as another kind. `events.k8s.io/v1` is a view of the
    /// core group's Events, and an older version is a view of the storage version.
    pub fn is_view(&self) -> bool {
        self.is_event_view() || self.stored_version.is_some()
    }

    fn is_event_view(&self) -> bool {
        self.group == view::KIND.group && self.plural == view::KIND.plural
    }

    /// The kind that the objects are stored as.
    pub fn stored(&self) -> &Self {
        let stored = match self.stored_version {
            Some(version) => by_resource(self.group, version, self.plural),
            None if self.is_event_view() => by_resource("", self.version, self.plural),
            None => None,
        };
        stored.unwrap_or(self)
    }

    /// Converts an object of this kind to its stored form.
    pub fn to_stored(&self, object: Value) -> Value {
        if !self.is_view() {
            return object;
        }

        let object = match self.conversion {
            Some(conversion) => (conversion.to_stored)(object),
            None => object,
        };
        self.stored().set_api_version(object)
    }

    /// Converts a stored object to this kind.
    pub fn to_served(&self, object: Value) -> Value {
        if !self.is_view() {
            return object;
        }

        let object = match self.conversion {
            Some(conversion) => (conversion.to_served)(object),
            None => object,
        };
        self.set_api_version(object)
    }

    fn set_api_version(&self, mut object: Value) -> Value {
        if let Some(version) = object.get_mut("apiVersion") {
            *version = self.api_version().into();
        }
        object
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupVersion {
    /// Empty for the core group.
    pub group: &'static str,
    pub version: &'static str,
}

impl GroupVersion {
    pub fn kinds(self) -> impl Iterator<Item = &'static Kind> {
        KINDS
            .iter()
            .filter(move |k| k.group == self.group && k.version == self.version)
    }

    /// `api/v1` or `apis/discovery.k8s.io/v1`, relative to the server's root.
    pub fn path(self) -> String {
        let Self { group, version } = self;
        if group.is_empty() {
            format!("api/{version}")
        } else {
            format!("apis/{group}/{version}")
        }
    }
}

pub fn kinds() -> &'static [Kind] {
    &KINDS
}

/// All kinds except views of others ([`Kind::stored`]).
pub fn stored_kinds() -> impl Iterator<Item = &'static Kind> + Clone {
    KINDS.iter().filter(|kind| !kind.is_view())
}

/// In the order of the table.
pub fn group_versions() -> Vec<GroupVersion> {
    let mut versions: Vec<GroupVersion> = Vec::new();
    for kind in &KINDS {
        let group_version = GroupVersion {
            group: kind.group,
            version: kind.version,
        };
        if !versions.contains(&group_version) {
            versions.push(group_version);
        }
    }

    versions
}

/// Finds a kind by the parts of a URL, as in `("discovery.k8s.io", "v1", "endpointslices")`.
pub fn by_resource(group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
    KINDS
        .iter()
        .find(|k| k.group == group && k.version == version && k.plural == plural)
}

/// Finds a kind by an object's `apiVersion` and `kind`, as in `("discovery.k8s.io/v1", "EndpointSlice")`.
pub fn by_kind(api_version: &str, kind: &str) -> Option<&'static Kind> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    KINDS
        .iter()
        .find(|k| k.group == group && k.version == version && k.kind == kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_unique_and_found_both_ways() {
        for kind in kinds() {
            let by_url = by_resource(kind.group, kind.version, kind.plural).unwrap();
            let by_object = by_kind(&kind.api_version(), kind.kind).unwrap();

            assert!(std::ptr::eq(kind, by_url), "{}", kind.kind);
            assert!(std::ptr::eq(kind, by_object), "{}", kind.kind);
            assert_eq!(kind.singular, kind.kind.to_lowercase());
        }

        assert!(by_resource("", "v1", "gadgets").is_none());
        assert!(by_kind("v2", "Pod").is_none());
    }

    #[test]
    fn group_versions_cover_the_table() {
        let all = group_versions();
        assert_eq!(
            all.iter().map(|gv| gv.kinds().count()).sum::<usize>(),
            kinds().len()
        );
        assert_eq!(all.first().unwrap().path(), "api/v1");
        assert!(all.iter().any(|gv| gv.path() == "apis/discovery.k8s.io/v1"));
    }
}
