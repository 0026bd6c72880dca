//! Decides from the other roles of this process whether the node can serve an address.
//!
//! The Node's conditions and the EndpointSlices carry the same information, but only while the API server is
//! up. After a boot without it, they still describe the node as it was before.

use svcnet_model::wellknown::component;
use svcnet_runtime::Health;

/// Whether a node may take an address. It always keeps the addresses that it holds: the kernel continues
/// forwarding while a role restarts or fails to apply a change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Eligibility {
    #[default]
    Eligible,
    /// The node may take the address only if no other node can: an address that works for some clients is
    /// better than none.
    LastResort,
    Ineligible,
}

/// The state of the roles. A role that this process does not run counts as eligible.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Roles {
    pub(crate) proxy: Eligibility,
    pub(crate) overlay: Eligibility,
    pub(crate) ingress: Eligibility,
}

impl Eligibility {
    fn observe(self, health: &Health, role: &str) -> Self {
        match health.reason(role) {
            None => Self::Eligible,
            Some(_) => self.max(Self::LastResort),
        }
    }
}

impl Roles {
    pub(crate) const STARTING: Self = Self {
        proxy: Eligibility::Ineligible,
        // Without the overlay, a node still reaches its own pods.
        overlay: Eligibility::LastResort,
        ingress: Eligibility::Ineligible,
    };

    /// The next state. A role that has been ready still has its last good configuration.
    pub(crate) fn observe(self, health: &Health) -> Self {
        Self {
            proxy: self.proxy.observe(health, component::PROXY),
            overlay: self.overlay.observe(health, component::OVERLAY),
            ingress: self.ingress.observe(health, component::INGRESS),
        }
    }

    pub(crate) fn eligibility(self, is_ingress: bool) -> Eligibility {
        let ingress = if is_ingress {
            self.ingress
        } else {
            Eligibility::Eligible
        };
        self.proxy.max(self.overlay).max(ingress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_that_was_never_ready_makes_the_node_unfit() {
        let health = Health::default();
        assert_eq!(Roles::STARTING.observe(&health), Roles::default());

        let proxy = health.component("proxy");
        let ingress = health.component("ingress");
        let mut roles = Roles::STARTING.observe(&health);
        assert_eq!(roles.eligibility(false), Eligibility::Ineligible);
        assert_eq!(roles.eligibility(true), Eligibility::Ineligible);

        proxy.ready();
        roles = roles.observe(&health);
        assert_eq!(roles.eligibility(false), Eligibility::Eligible);
        assert_eq!(roles.eligibility(true), Eligibility::Ineligible);

        ingress.ready();
        roles = roles.observe(&health);
        assert_eq!(roles.eligibility(false), Eligibility::Eligible);
        assert_eq!(roles.eligibility(true), Eligibility::Eligible);

        proxy.not_ready("cannot program services");
        roles = roles.observe(&health);
        assert_eq!(roles.eligibility(false), Eligibility::LastResort);
        assert_eq!(roles.eligibility(true), Eligibility::LastResort);
    }
}
