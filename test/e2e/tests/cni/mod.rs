//! The CNI plugin as a runtime calls it: one process per call, on a lab node.

mod churn;
mod golden;
mod host_port;
