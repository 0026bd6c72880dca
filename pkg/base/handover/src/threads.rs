//! Threads whose work survives a fork.
//!
//! Each of these threads runs one future on a single-threaded runtime. To pause, it parks both between two
//! polls, and exits. A new thread resumes them: tasks, timers and sockets are unaffected.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_sync::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a thread that cannot be started is retried. Its clients wait meanwhile.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);
const RESUME_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The length to which the kernel truncates the name of a thread.
const NAME_LENGTH_MAX: usize = 15;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// The thread is paused last and resumed first, because other nodes would notice a gap.
    Urgent,
}

/// A thread that can be paused and resumed.
pub(crate) struct Thread {
    name: &'static str,
    pub(crate) priority: Priority,
    /// The work, while no thread runs it.
    parked: Mutex<Option<Work>>,
    pause_requested: watch::Sender<bool>,
}

struct Work {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    runtime: Runtime,
    /// Dropped last, after the runtime has closed the sockets of its tasks.
    _tracked: Vec<TaskTrackerToken>,
}

impl Thread {
    /// Starts a thread in the network namespace of the calling thread, and returns it with its runtime.
    pub(crate) fn spawn(
        name: &'static str,
        priority: Priority,
        future: Pin<Box<dyn Future<Output = ()> + Send>>,
        tracked: Vec<TaskTrackerToken>,
    ) -> io::Result<(Arc<Self>, Handle)> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            // Threads for blocking tasks count as this thread, and an idle one would prevent the fork.
            .thread_name(name)
            .thread_keep_alive(Duration::ZERO)
            .build()?;
        let handle = runtime.handle().clone();

        let work = Work {
            future,
            runtime,
            _tracked: tracked,
        };
        let thread = Arc::new(Self {
            name,
            priority,
            parked: Mutex::new(Some(work)),
            pause_requested: watch::Sender::new(false),
        });

        thread.start()?;
        Ok((thread, handle))
    }

    /// Whether the kernel lists this thread under that name.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name.get(..NAME_LENGTH_MAX).unwrap_or(self.name) == name
    }

    /// Signals the thread to exit after its current poll.
    pub(crate) fn pause(&self) {
        self.pause_requested.send_replace(true);
    }

    /// Cancels the request to pause, and starts a new thread if the previous one has already exited.
    pub(crate) fn resume(self: &Arc<Self>) {
        let parked = self.parked.lock();
        self.pause_requested.send_replace(false);
        if parked.is_none() {
            return;
        }
        drop(parked);

        let deadline = Instant::now() + RESUME_TIMEOUT;
        while let Err(error) = self.start() {
            if Instant::now() >= deadline {
                tracing::error!(
                    thread = self.name,
                    %error,
                    "cannot resume a thread: closing its connections"
                );
                let work = self.parked.lock().take();
                drop(work);
                return;
            }
            std::thread::sleep(RESUME_RETRY_DELAY);
        }
    }

    /// The work stays parked if the thread cannot be started.
    fn start(self: &Arc<Self>) -> io::Result<()> {
        let this = self.clone();
        std::thread::Builder::new()
            .name(self.name.to_string())
            .spawn(move || this.run())?;
        Ok(())
    }

    fn run(&self) {
        let Some(mut work) = self.parked.lock().take() else {
            return;
        };
        let mut pause_requested = self.pause_requested.subscribe();

        loop {
            let is_finished = work.runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = &mut work.future => true,
                    _ = pause_requested.wait_for(|pause_requested| *pause_requested) => false,
                }
            });
            if is_finished {
                return;
            }

            // The lock orders this decision and `resume`, so that no work is parked unnoticed.
            let mut parked = self.parked.lock();
            if *self.pause_requested.borrow() {
                *parked = Some(work);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::sync::mpsc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[derive(Debug, PartialEq)]
    enum Progress {
        Blocked,
        Continued,
    }

    fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Arc<Thread> {
        let (thread, _) = Thread::spawn("test", Priority::Normal, Box::pin(future), Vec::new()).unwrap();
        thread
    }

    #[test]
    fn tasks_and_their_sockets_continue_on_another_thread() {
        let (mut client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        server.set_nonblocking(true).unwrap();
        let thread = spawn(async move {
            let mut server = tokio::net::UnixStream::from_std(server).unwrap();
            let task = tokio::spawn(async move {
                let mut sum = 0;
                while let Ok(number) = server.read_u8().await {
                    sum = tokio::task::spawn_blocking(move || sum + number).await.unwrap();
                    server.write_u8(sum).await.unwrap();
                }
            });
            task.await.unwrap();
        });

        for expected in [2, 4, 6] {
            client.write_all(&[2]).unwrap();
            thread.resume();
            let mut sum = [0];
            client.read_exact(&mut sum).unwrap();
            assert_eq!(sum, [expected]);

            thread.pause();
            while thread.parked.lock().is_none() {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }

    #[test]
    fn a_thread_that_was_too_busy_to_pause_continues() {
        let (report, reports) = mpsc::channel();
        let (unblock, blocked) = mpsc::channel();
        let thread = spawn(async move {
            report.send(Progress::Blocked).unwrap();
            blocked.recv().unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
            report.send(Progress::Continued).unwrap();
        });
        assert_eq!(reports.recv(), Ok(Progress::Blocked));

        thread.pause();
        thread.resume();
        unblock.send(()).unwrap();
        assert_eq!(
            reports.recv_timeout(Duration::from_secs(60)),
            Ok(Progress::Continued)
        );
    }
}
