//! Problems that are visible in API objects alone. `svcnet status` prints them, and `svcnet why` reports them
//! as causes.

mod endpoints;
mod nodes;
mod settings;

pub use endpoints::{no_endpoints, undeclared_ports};
pub use nodes::former_nodes;
pub use settings::without_effect;
