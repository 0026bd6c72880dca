//! The ports at which client connections arrive.

/// The port of a node at which a connection arrives. It determines which routes apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum EntryPoint {
    /// The ports of the ingress, for Ingresses and the Gateways that share its address.
    #[default]
    Ingress,
    /// The dedicated port of one Gateway.
    Gateway(u16),
}
