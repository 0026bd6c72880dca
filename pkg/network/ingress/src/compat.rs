//! Deprecated items of earlier releases. Each `pub(crate)` module is re-exported by the module it is named
//! after.

#![allow(deprecated)]

#[deprecated = "replaced by `anyhow::Error`"]
pub type Error = anyhow::Error;

/// The labels of the Pods that represent the ingress.
#[deprecated = "read the labels from the Pod"]
pub const POD_LABELS: [(&str, &str); 3] = crate::status::pod::LABELS;

impl crate::gateway_view::Gateway {
    /// Whether `addresses` contains every address that the Gateway requests.
    #[deprecated = "read the field `addresses`"]
    pub fn is_satisfied_with(&self, addresses: &[String]) -> bool {
        self.addresses
            .iter()
            .all(|requested| addresses.contains(requested))
    }
}

impl crate::table::Route {
    /// Whether the route's path is the ACME challenge path or below it.
    #[deprecated = "read the fields `needs_no_auth` and `stays_http`, which follow the ConfigMap"]
    pub fn is_acme(&self) -> bool {
        let rest = self.path.strip_prefix("/.well-known/acme-challenge");
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// The released `Item` has only public fields, so it cannot get one for its outcome. It records an Ingress
/// that no controller serves as a problem with this prefix.
const NOT_SERVED: &str = "not served: ";
/// For the same reason, it records the entrance of its Ingress as a difference with this prefix.
const ENTRANCE: &str = "entrance: ";

impl crate::report::Item {
    pub(crate) fn set_entrance(&mut self, name: &str) {
        self.differences.push(format!("{ENTRANCE}{name}"));
    }

    pub(crate) fn entrance(&self) -> Option<&str> {
        self.differences
            .iter()
            .find_map(|text| text.strip_prefix(ENTRANCE))
    }

    pub(crate) fn other_differences(&self) -> impl Iterator<Item = &String> {
        self.differences.iter().filter(|text| !text.starts_with(ENTRANCE))
    }

    pub(crate) fn set_not_served(&mut self, reason: &str) {
        self.problems.push(format!("{NOT_SERVED}{reason}"));
    }

    pub(crate) fn is_not_served(&self) -> bool {
        self.problems
            .iter()
            .any(|problem| problem.starts_with(NOT_SERVED))
    }
}

impl crate::view::gateway::Listener {
    #[deprecated = "renamed to `is_proxied`"]
    pub fn is_served_here(&self) -> bool {
        self.is_proxied()
    }
}

pub(crate) mod gateway_attach {
    #[deprecated = "renamed to `GatewayListener`"]
    pub type Bound<'v> = crate::gateway::attach::GatewayListener<'v>;
}

impl crate::routing::log_format::LogFormat {
    /// Fails with the name of a variable that is not supported.
    pub fn parse(text: &str, escaping: crate::routing::log_format::Escaping) -> Result<Self, String> {
        Self::compile(text, escaping).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #[expect(unused_imports, reason = "fails to compile if a released path is missing")]
    use crate::{
        Error as _, POD_LABELS as _, decide::Chosen as _, decide::Found as _, gateway::attach::Bound as _,
    };
}
