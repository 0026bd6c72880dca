//! Everything that the ingress writes to the API: addresses, Events, conditions, built-in objects and its own
//! Pods.

mod backlog;
pub(crate) mod built_in;
pub(crate) mod certificate_problem;
pub(crate) mod certificate_status;
pub(crate) mod entrances;
pub(crate) mod facts;
pub(crate) mod node_condition;
pub(crate) mod plan;
pub(crate) mod pod;
pub(crate) mod publisher;
pub(crate) mod registration;
pub(crate) mod serving_nodes;
pub(crate) mod source_addresses;
