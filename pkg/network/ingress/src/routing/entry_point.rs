//! Where connections of clients arrive.

/// The port of a node at which a connection arrives. It determines which routes apply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum EntryPoint {
    /// Those of the ingress, for Ingresses and the Gateways that share its address.
    #[default]
    Ingress,
    /// A port for one Gateway.
    Gateway(u16),
}
