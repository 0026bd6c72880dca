//! Problems that are visible in API objects alone. `svcnet status` prints them, and `svcnet why` reports them
//! as causes.

mod endpoints;
mod node_addresses;
mod nodes;
mod settings;

pub use crate::diagnose::selected_pods;
pub use crate::kubernetes_messages::pull_error;
pub use crate::reason::Diagnosis;
pub use endpoints::{diagnose_no_endpoints, no_endpoints, undeclared_ports};
pub use node_addresses::node_address_remedy;
pub use nodes::{diagnose_former_nodes, former_nodes};
pub(crate) use settings::ignored_address_requests;
pub use settings::without_effect;
