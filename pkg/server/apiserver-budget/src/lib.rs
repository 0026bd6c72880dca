//! Bounds the memory and the processor time that requests use, for each client and in total.
//!
//! A request acquires memory in this order. To avoid deadlocks, it waits only for a kind of memory that comes
//! after those that it holds:
//!
//! | memory | for | when exhausted |
//! |---|---|---|
//! | [request](Allowance::request) | its headers | 429 at once |
//! | [upload](Allowance::reserve_upload) | its body | waits if the queue has room, then 429 |
//! | [`Download`] | its response, until the client has read it | waits, then 429 |
//! | [`Job`] | the decoded objects, by their [weight](svcnet_apiserver_object::weight) | waits, then 429 |
//!
//! The pools [grow with the memory](Budget::set_memory) of the process. While a request waits for a webhook
//! or for its reader, it keeps only a part of its own client's share, unless it does not fit into a pool.
//!
//! There are two priority levels, each with its own pools: one for nodes and controllers, and one for all
//! other clients. They share only the overflow slot of jobs, which admits one job that exceeds its pool.

pub mod body_cost;
mod download;
mod host;
mod job;
mod limits;
mod memory;
mod pins;
mod pool;
mod sizes;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use svcnet_api::{ApiError, Reason};
use svcnet_apiserver_auth::{Role, User};
use svcnet_apiserver_object::size::OBJECT_MEMORY_MAX;
use svcnet_sync::RwLock;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::download::Download;
use self::download::Downloads;
pub use self::host::memory_limit;
pub use self::job::{Job, WRITE_COPIES};
pub use self::limits::Limits;
use self::memory::Memory;
pub use self::pool::Share;
use self::pool::{Capacity, Pool};
use self::sizes::{MEMORY_BYTES_MIN, Sizes};

/// The flow-control window of an HTTP/2 stream: what a client can send of a body that waits for memory.
pub const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The part of a connection's window that waiting bodies leave to its other streams.
const FREE_WINDOW_BYTES: usize = 2 << 20;
/// The number of offloaded jobs of a priority level that may compute at the same time.
const CPU_PERMITS: usize = 2;
/// The memory of a request or watch without its headers: its task and its stream.
const REQUEST_BYTES: usize = 4 << 10;
/// Upstream's controllers, which may run beside svcnet's.
const UPSTREAM_CONTROLLERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

#[derive(Debug)]
pub struct Budget {
    limits: Limits,
    levels: RwLock<Levels>,
    /// The maximum weight of a body or an object.
    weight_max: AtomicUsize,
}

#[derive(Debug)]
struct Levels {
    system: Arc<PriorityLevel>,
    ordinary: Arc<PriorityLevel>,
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
    /// What connections buffer of the bodies that wait for `uploads`.
    upload_queue: Pool,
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
    /// When all waits for memory end. Without it, each has its own timeout.
    deadline: Option<Instant>,
}

impl Budget {
    /// The budget of the smallest server, which has 256 MiB.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            levels: RwLock::new(Levels::new(limits, MEMORY_BYTES_MIN)),
            weight_max: AtomicUsize::new(OBJECT_MEMORY_MAX),
        }
    }

    /// Sizes the budget for a process that may use this much memory. Call it before serving: requests in
    /// flight do not count against the new pools.
    pub fn set_memory(&self, bytes: u64) {
        *self.levels.write() = Levels::new(self.limits, bytes);
    }

    /// The flow-control window of an HTTP/2 connection. It exceeds a client's share of the upload queue, so
    /// that waiting bodies cannot block the connection.
    pub fn connection_window_bytes(&self) -> u32 {
        let bytes = self.levels.read().ordinary.upload_queue.amount_max() + FREE_WINDOW_BYTES;
        u32::try_from(bytes).unwrap_or(u32::MAX)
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
        let levels = self.levels.read();
        let level = if is_system {
            &levels.system
        } else {
            &levels.ordinary
        };

        let client = match peer {
            Some(address) if user.is_anonymous() => address.to_string().into(),
            _ => client_name(&user.name).into(),
        };

        Allowance {
            level: level.clone(),
            client,
            abort,
            deadline: None,
        }
    }

    /// The job that is running in this task, or else a new one of the server itself.
    pub fn job(&self) -> Job {
        Job::current()
            .unwrap_or_else(|| Job::new(self.levels.read().system.clone(), "system:apiserver".into(), None))
    }
}

/// The ServiceAccounts of a namespace are one client, because a tenant can create any number of them.
fn client_name(user: &str) -> &str {
    match user.rsplit_once(':') {
        Some((namespace, _)) if user.starts_with("system:serviceaccount:") => namespace,
        _ => user,
    }
}

impl Levels {
    fn new(limits: Limits, memory_bytes: u64) -> Self {
        let overflow = Pool::new(Capacity::Slots(1));
        let level = |class| Arc::new(PriorityLevel::new(class, limits, memory_bytes, overflow.clone()));
        Self {
            system: level(ClientClass::System),
            ordinary: level(ClientClass::Ordinary),
        }
    }
}

impl PriorityLevel {
    fn new(class: ClientClass, limits: Limits, memory_bytes: u64, overflow: Pool) -> Self {
        let sizes = Sizes::new(class, limits, memory_bytes);
        Self {
            class,
            uploads: Pool::new(sizes.uploads),
            upload_queue: Pool::new(sizes.upload_queue),
            watches: Pool::new(sizes.watches),
            downloads: Downloads::new(sizes.downloads, limits.request_max),
            jobs: Memory::new(sizes.jobs, overflow),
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

    /// Makes all waits of a write share one timeout, so that it does not start after its client got 504.
    pub fn start_deadline(&mut self) {
        self.deadline = Some(Instant::now() + memory::WAIT_MAX);
    }

    /// Counts a request whose URL and headers take `head_bytes`.
    pub fn request(&self, head_bytes: usize) -> Result<Share, ApiError> {
        // Headers have their own share, so that a request is not refused while its client's bodies queue.
        let client = format!("{}\0headers", self.client).into();
        self.level
            .uploads
            .try_acquire(&client, REQUEST_BYTES + head_bytes)
            .ok_or_else(too_many_requests)
    }

    /// Like [`Self::request`], for a request that may last for hours.
    pub fn watch(&self, head_bytes: usize) -> Result<Share, ApiError> {
        self.level
            .watches
            .try_acquire(&self.client, REQUEST_BYTES + head_bytes)
            .ok_or_else(too_many_requests)
    }

    /// Counts the bytes of a request's body, if that is possible without waiting.
    pub fn upload(&self, bytes: usize) -> Result<Share, ApiError> {
        self.level
            .uploads
            .try_acquire(&self.client, bytes)
            .ok_or_else(too_many_requests)
    }

    /// Waits for the memory of a request's body.
    pub async fn reserve_upload(&self, bytes: usize) -> Result<Share, ApiError> {
        let PriorityLevel {
            uploads,
            upload_queue,
            ..
        } = &*self.level;
        if let Some(share) = uploads.try_acquire(&self.client, bytes) {
            return Ok(share);
        }

        let _buffered = upload_queue
            .try_acquire(&self.client, bytes.min(STREAM_WINDOW_BYTES as usize))
            .ok_or_else(too_many_requests)?;
        memory::wait(self.deadline, uploads.acquire(&self.client, bytes)).await
    }

    /// A download that holds nothing yet.
    pub fn download(&self) -> Download {
        Download::new(self.clone())
    }

    pub fn job(&self) -> Job {
        Job::new(self.level.clone(), self.client.clone(), self.deadline)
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
