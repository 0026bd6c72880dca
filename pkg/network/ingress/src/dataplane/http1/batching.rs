//! Groups the writes of concurrent requests.

use std::future::poll_fn;
use std::task::Poll;

/// Lets the worker's other ready tasks run first. A busy worker then reads and parses many messages, and writes
/// them in a row, which takes less CPU time than alternating (test/bench/README.md).
///
/// `tokio::task::yield_now` would also poll the I/O driver, which costs an idle worker a system call.
pub(super) async fn yield_before_write() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }

        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
