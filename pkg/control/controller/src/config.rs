use std::sync::Arc;

use futures::future::BoxFuture;
use svcnet_model::types::CidrList;
use svcnet_runtime::Context;

use crate::alloc::ServiceAllocator;
use crate::selection::Selection;

/// The value of [`Config::load_balancer_class`] that leaves all LoadBalancer Services and the status of the
/// pools to another implementation. It is not a valid class name.
pub const NO_LOAD_BALANCER: &str = "(none)";

#[derive(Clone)]
pub struct Config {
    /// `--cluster-cidr`: nodes get their pod networks from it, a /24 (IPv4) and a /64 (IPv6) each.
    pub cluster_cidr: CidrList,
    /// The allocator of the API server in this process. The controllers report its warnings in Events of the
    /// Services.
    pub allocator: Option<ServiceAllocator>,
    pub selection: Selection,
    /// Assign LoadBalancer addresses to Services of this class instead of those without one.
    pub load_balancer_class: Option<String>,
}

/// Optional features of the controllers.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Options {
    /// `--node-load-balancer`: LoadBalancer Services without a class get the nodes' addresses.
    pub node_load_balancer: bool,
    /// Whether one of the tasks orders certificates, and so needs the claims to host names.
    pub orders_certificates: bool,
    /// Whether one of the tasks runs the workload controllers. A leader without them yields to such a
    /// process.
    pub runs_workloads: bool,
    /// `--disable-scheduler`: another scheduler binds the pods.
    pub disable_scheduler: bool,
    /// Like a [`Companion`](crate::Companion), for tasks that have settings.
    pub tasks: Vec<Arc<TaskFactory>>,
}

type TaskFactory = dyn Fn(&Context) -> BoxFuture<'static, ()> + Send + Sync;
