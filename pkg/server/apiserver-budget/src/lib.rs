//! Bounds the memory and the processor time that requests use, for each client and in total.
//!
//! A request acquires memory in this order. To avoid deadlocks, it waits only for a kind of memory that comes
//! after those that it holds:
//!
//! | memory | for | when exhausted |
//! |---|---|---|
//! | [upload](Allowance::upload) | its headers and its body | 429 at once |
//! | [`Download`] | its response, until the client has read it | waits, then 429 |
//! | [`Job`] | the decoded objects, by their [weight](svcnet_apiserver_object::weight) | waits, then 429 |
//!
//! An upload never waits, because an unread body would block the other streams of an HTTP/2 connection.
//!
//! There are two priority levels, each with its own pools: one for nodes and controllers, and one for all
//! other clients. They share only the overflow slot of jobs, which admits one job that exceeds its pool.

pub mod body_cost;
mod download;
mod job;
mod limits;
mod memory;
mod pool;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use svcnet_api::{ApiError, Reason};
use svcnet_apiserver_auth::{Role, User};
use svcnet_apiserver_object::size::OBJECT_MEMORY_MAX;
use tokio_util::sync::CancellationToken;

pub use self::download::Download;
use self::download::Downloads;
pub use self::job::{Job, WRITE_COPIES};
pub use self::limits::Limits;
use self::memory::Memory;
pub use self::pool::Share;
use self::pool::{Capacity, Pool};

/// One client may send two bodies of the maximum size at a time.
const UPLOAD_BYTES: usize = 24 << 20;
const DOWNLOAD_BYTES: usize = 24 << 20;
const JOB_BYTES: usize = 24 << 20;
/// The number of offloaded jobs of a priority level that may compute at the same time.
const CPU_PERMITS: usize = 2;
/// The memory of a request or watch without its headers: its task and its stream.
const REQUEST_BYTES: usize = 4 << 10;
/// One client can get at most the size of a pool divided by this number.
const CLIENT_SHARE_DIVISOR: usize = 4;
/// Upstream's controllers, which may run beside svcnet's.
const UPSTREAM_CONTROLLERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

#[derive(Debug)]
pub struct Budget {
    system: Arc<PriorityLevel>,
    ordinary: Arc<PriorityLevel>,
    /// The maximum weight of a body or an object.
    weight_max: AtomicUsize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientClass {
    /// Nodes and controllers.
    System,
    Ordinary,
}

/// The pools of a class of clients, like a priority level of Kubernetes' API Priority and Fairness.
#[derive(Debug)]
struct PriorityLevel {
    class: ClientClass,
    uploads: Pool,
    watches: Pool,
    downloads: Downloads,
    jobs: Memory,
    cpu_permits: Pool,
}

/// A client's access to the budget. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Allowance {
    level: Arc<PriorityLevel>,
    client: Arc<str>,
    /// Closes the client's connection when cancelled.
    abort: CancellationToken,
}

impl Budget {
    pub fn new(limits: Limits) -> Self {
        let overflow = Pool::new(Capacity::Slots(1));
        Self {
            system: Arc::new(PriorityLevel::new(ClientClass::System, limits, overflow.clone())),
            ordinary: Arc::new(PriorityLevel::new(ClientClass::Ordinary, limits, overflow)),
            weight_max: AtomicUsize::new(OBJECT_MEMORY_MAX),
        }
    }

    pub fn weight_max(&self) -> usize {
        self.weight_max.load(Ordering::Relaxed)
    }

    pub fn set_weight_max(&self, bytes: usize) {
        self.weight_max.store(bytes, Ordering::Relaxed);
    }

    pub fn allowance(&self, user: &User, peer: Option<IpAddr>, abort: CancellationToken) -> Allowance {
        let is_system = matches!(user.role, Role::Node(_) | Role::Controller)
            || UPSTREAM_CONTROLLERS.contains(&user.name.as_str());
        let level = if is_system { &self.system } else { &self.ordinary };

        let client = match peer {
            Some(address) if user.is_anonymous() => address.to_string().into(),
            _ => client_name(&user.name).into(),
        };

        Allowance {
            level: level.clone(),
            client,
            abort,
        }
    }

    /// The job that is running in this task, or else a new one of the server itself.
    pub fn job(&self) -> Job {
        Job::current().unwrap_or_else(|| Job::new(self.system.clone(), "system:apiserver".into()))
    }
}

/// The ServiceAccounts of a namespace are one client, because a tenant can create any number of them.
fn client_name(user: &str) -> &str {
    match user.rsplit_once(':') {
        Some((namespace, _)) if user.starts_with("system:serviceaccount:") => namespace,
        _ => user,
    }
}

/// The size of a pool in which one client has room for this many requests with ordinary headers.
fn bytes_for_requests(count: usize) -> usize {
    count.saturating_mul(2 * REQUEST_BYTES * CLIENT_SHARE_DIVISOR)
}

impl PriorityLevel {
    fn new(class: ClientClass, limits: Limits, overflow: Pool) -> Self {
        let uploads = UPLOAD_BYTES.max(bytes_for_requests(limits.requests_max));
        // The watches of nodes grow with the cluster.
        let watches = if class == ClientClass::System {
            usize::MAX
        } else {
            UPLOAD_BYTES.max(bytes_for_requests(limits.watches_max))
        };

        Self {
            class,
            uploads: Pool::new(Capacity::Bytes(uploads)),
            watches: Pool::new(Capacity::Bytes(watches)),
            downloads: Downloads::new(DOWNLOAD_BYTES, limits.request_max),
            jobs: Memory::new(JOB_BYTES, overflow),
            cpu_permits: Pool::new(Capacity::Slots(CPU_PERMITS)),
        }
    }
}

impl Allowance {
    /// A second allowance of the same client, for its Leases: they must not queue behind its other requests.
    #[must_use]
    pub fn for_heartbeats(self) -> Self {
        Self {
            client: format!("{}\0heartbeats", self.client).into(),
            ..self
        }
    }

    /// Counts a request whose URL and headers take `head_bytes`.
    pub fn request(&self, head_bytes: usize) -> Result<Share, ApiError> {
        self.upload(REQUEST_BYTES + head_bytes)
    }

    /// Like [`Self::request`], for a request that may last for hours.
    pub fn watch(&self, head_bytes: usize) -> Result<Share, ApiError> {
        self.level
            .watches
            .try_acquire(&self.client, REQUEST_BYTES + head_bytes)
            .ok_or_else(too_many_requests)
    }

    /// Counts the bytes of a request's body.
    pub fn upload(&self, bytes: usize) -> Result<Share, ApiError> {
        self.level
            .uploads
            .try_acquire(&self.client, bytes)
            .ok_or_else(too_many_requests)
    }

    /// A download that holds nothing yet.
    pub fn download(&self) -> Download {
        Download::new(self.clone())
    }

    pub fn job(&self) -> Job {
        Job::new(self.level.clone(), self.client.clone())
    }
}

/// 429 with kube-apiserver's message. The response gets a `Retry-After` header.
pub fn too_many_requests() -> ApiError {
    metrics::counter!("svcnet_apiserver_requests_refused_total").increment(1);
    let mut error = ApiError::new(
        Reason::TooManyRequests,
        "Too many requests, please try again later.",
    );
    error.details = Some(json!({"retryAfterSeconds": 1}));
    error
}

#[cfg(test)]
mod tests;
