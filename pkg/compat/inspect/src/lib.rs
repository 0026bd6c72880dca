//! Deprecated name of the crate `svcnet-agent-api`.

pub use svcnet_agent_api::*;
