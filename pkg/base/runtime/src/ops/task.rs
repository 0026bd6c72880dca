//! Spawns tasks without compiling tokio's task machinery again for each of them.
//!
//! `tokio::spawn` instantiates about 3 kB of code for each type of future. These functions box the work
//! first, so that all tasks with the same output type share one instance. Paths that spawn a task for each
//! request of a client call tokio directly, which saves an allocation.

use futures::FutureExt as _;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`].
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// Like [`tokio::task::spawn_blocking`].
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}
