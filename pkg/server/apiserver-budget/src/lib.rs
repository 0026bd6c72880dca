//! Bounds the memory and the processor time that requests use, for each client and in total.
//!
//! A request needs memory in this order, and waits only for a later kind than those that it holds:
//!
//! | memory | for | without room |
//! |---|---|---|
//! | [upload](Allowance::upload) | its headers and its body | 429 at once: an unread body would block the other streams of an HTTP/2 connection |
//! | [`Download`] | its response, until the client has read it | waits, then 429 |
//! | [`Job`] | the decoded objects, by their [weight](svcnet_apiserver_object::weight) | waits, then 429 |
//!
//! Nodes and controllers have pools of their own. They share only the overdraft of jobs with other clients.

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
/// The jobs of a lane that may compute at the same time.
const TURNS: usize = 2;
/// The memory of a request or watch without its headers: its task and its stream.
const REQUEST_BYTES: usize = 4 << 10;
/// The inverse of the part of a pool that one client can get.
const POOL_PER_CLIENT: usize = 4;
/// Upstream's controllers, which may run beside svcnet's.
const UPSTREAM_CONTROLLERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

#[derive(Debug)]
pub struct Budget {
    system: Arc<Lane>,
    ordinary: Arc<Lane>,
    /// The maximum weight of a body or an object.
    weight_max: AtomicUsize,
}

/// The pools of a class of clients.
#[derive(Debug)]
struct Lane {
    /// Whether the clients are nodes and controllers.
    is_system: bool,
    uploads: Pool,
    watches: Pool,
    downloads: Downloads,
    jobs: Memory,
    turns: Pool,
}

/// A client's access to the budget. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Allowance {
    lane: Arc<Lane>,
    client: Arc<str>,
    /// Closes the client's connection when cancelled.
    abort: CancellationToken,
}

impl Budget {
    pub fn new(limits: Limits) -> Self {
        let overdraft = Pool::new(Capacity::Slots(1));
        Self {
            system: Arc::new(Lane::new(true, limits, overdraft.clone())),
            ordinary: Arc::new(Lane::new(false, limits, overdraft)),
            weight_max: AtomicUsize::new(OBJECT_MEMORY_MAX),
        }
    }

    pub fn weight_max(&self) -> usize {
        self.weight_max.load(Ordering::Relaxed)
    }

    pub fn set_weight_max(&self, bytes: usize) {
        self.weight_max.store(bytes, Ordering::Relaxed);
    }

    pub fn allowance(&self, user: &User, from: Option<IpAddr>, abort: CancellationToken) -> Allowance {
        let is_system = matches!(user.role, Role::Node(_) | Role::Controller)
            || UPSTREAM_CONTROLLERS.contains(&user.name.as_str());
        let lane = if is_system { &self.system } else { &self.ordinary };

        let client = match from {
            Some(from) if user.is_anonymous() => from.to_string().into(),
            _ => client_name(&user.name).into(),
        };

        Allowance {
            lane: lane.clone(),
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

/// A pool in which one client has room for this many requests with ordinary headers.
fn bytes_for_requests(count: usize) -> usize {
    count.saturating_mul(2 * REQUEST_BYTES * POOL_PER_CLIENT)
}

impl Lane {
    fn new(is_system: bool, limits: Limits, overdraft: Pool) -> Self {
        let uploads = UPLOAD_BYTES.max(bytes_for_requests(limits.requests_max));
        // The watches of nodes grow with the cluster.
        let watches = if is_system {
            usize::MAX
        } else {
            UPLOAD_BYTES.max(bytes_for_requests(limits.watches_max))
        };

        Self {
            is_system,
            uploads: Pool::new(Capacity::Bytes(uploads)),
            watches: Pool::new(Capacity::Bytes(watches)),
            downloads: Downloads::new(DOWNLOAD_BYTES, limits.request_max),
            jobs: Memory::new(JOB_BYTES, overdraft),
            turns: Pool::new(Capacity::Slots(TURNS)),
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
        self.lane
            .watches
            .try_take(&self.client, REQUEST_BYTES + head_bytes)
            .ok_or_else(too_many_requests)
    }

    /// Counts the bytes of a request's body.
    pub fn upload(&self, bytes: usize) -> Result<Share, ApiError> {
        self.lane
            .uploads
            .try_take(&self.client, bytes)
            .ok_or_else(too_many_requests)
    }

    /// A download that holds nothing yet.
    pub fn download(&self) -> Download {
        Download::new(self.clone())
    }

    pub fn job(&self) -> Job {
        Job::new(self.lane.clone(), self.client.clone())
    }
}

/// kube-apiserver's message. The response gets `Retry-After`.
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
