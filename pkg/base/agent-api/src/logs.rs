//! How the API server gets the logs of Pods that no kubelet runs. The agent of their node responds with a
//! stream of text.

use serde::{Deserialize, Serialize};

/// The access log, for the Pod that represents a node's ingress.
pub const INGRESS: &str = "/inspect/logs/ingress";
/// The output of a process of `svcnet pod run`.
pub const PROCESS: &str = "/inspect/logs/process";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    /// The query of a kubelet's `/containerLogs`, as in `follow=true&tailLines=10`.
    pub options: String,
}
