//! Expected answers by section of the Kubernetes DNS specification, and a comparison of updated zones with
//! new ones.

mod cluster;
mod incremental;
mod spec;
