//! Decides from the other roles of this process whether the node can serve an address.
//!
//! The Node's conditions and the EndpointSlices carry the same information, but only while the API server is
//! up. After a boot without it, they still describe the node as it was before.

use svcnet_runtime::Health;

/// Whether a node may take an address. It always keeps the addresses that it holds: the kernel continues
/// forwarding while a role restarts or fails to apply a change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    #[default]
    Fit,
    /// The node may take the address only if no other node can: an address that works for some clients is
    /// better than none.
    LastResort,
    Unfit,
}

/// The state of the roles. A role that this process does not run counts as fit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Roles {
    pub(crate) proxy: Fitness,
    pub(crate) overlay: Fitness,
    pub(crate) ingress: Fitness,
}

impl Fitness {
    fn observe(self, health: &Health, role: &str) -> Self {
        match health.reason(role) {
            None => Self::Fit,
            Some(_) => self.max(Self::LastResort),
        }
    }
}

impl Roles {
    pub(crate) const STARTING: Self = Self {
        proxy: Fitness::Unfit,
        // Without the overlay, a node still reaches its own pods.
        overlay: Fitness::LastResort,
        ingress: Fitness::Unfit,
    };

    /// The next state. A role that has been ready still has its last good configuration.
    pub(crate) fn observe(self, health: &Health) -> Self {
        Self {
            proxy: self.proxy.observe(health, "proxy"),
            overlay: self.overlay.observe(health, "overlay"),
            ingress: self.ingress.observe(health, "ingress"),
        }
    }

    pub(crate) fn fitness(self, is_ingress: bool) -> Fitness {
        let ingress = if is_ingress { self.ingress } else { Fitness::Fit };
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

        let (proxy, ingress) = (health.component("proxy"), health.component("ingress"));
        let mut roles = Roles::STARTING;
        let mut observe = || {
            roles = roles.observe(&health);
            [false, true].map(|is_ingress| roles.fitness(is_ingress))
        };
        assert_eq!(observe(), [Fitness::Unfit; 2]);
        proxy.ready();
        assert_eq!(observe(), [Fitness::Fit, Fitness::Unfit]);
        ingress.ready();
        assert_eq!(observe(), [Fitness::Fit; 2]);
        proxy.not_ready("cannot program services");
        assert_eq!(observe(), [Fitness::LastResort; 2]);
    }
}
