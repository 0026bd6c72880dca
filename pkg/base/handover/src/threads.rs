//! Threads that survive a fork.
//!
//! A child process only has the thread that forked. So each of these threads runs one future on a
//! single-threaded runtime, and can return both between two polls. After the fork, a new thread resumes them:
//! tasks, timers and sockets are unaffected.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use nix::unistd::{ForkResult, gettid};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a thread continues to run while its blocking tasks complete.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(1);
/// A thread that does not pause within this time is stuck in a system call, and is lost in the fork.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the fork waits for a busy thread. Other nodes get no heartbeats meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A future and its runtime, without a thread.
pub(crate) struct Paused {
    name: &'static str,
    /// Whether the thread is paused last and resumed first, because other nodes would notice a gap.
    is_urgent: bool,
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    runtime: Runtime,
    /// The number of threads that run `spawn_blocking` tasks.
    blocking: Arc<AtomicUsize>,
    /// Dropped last, after the runtime has closed the sockets of its tasks.
    _tracked: Vec<TaskTrackerToken>,
}

pub(crate) struct Running {
    is_urgent: bool,
    pause: CancellationToken,
    paused: mpsc::Receiver<Paused>,
}

impl Paused {
    pub(crate) fn new(
        name: &'static str,
        is_urgent: bool,
        future: Pin<Box<dyn Future<Output = ()> + Send>>,
        tracked: Vec<TaskTrackerToken>,
    ) -> io::Result<Self> {
        let blocking = Arc::new(AtomicUsize::new(0));
        let (started, stopped) = (blocking.clone(), blocking.clone());
        let runtime = Builder::new_current_thread()
            .enable_all()
            // After a fork, the runtime would give tasks to idle threads that no longer exist.
            .thread_keep_alive(Duration::ZERO)
            .on_thread_start(move || _ = started.fetch_add(1, Ordering::SeqCst))
            .on_thread_stop(move || _ = stopped.fetch_sub(1, Ordering::SeqCst))
            .build()?;
        Ok(Self {
            name,
            is_urgent,
            future,
            runtime,
            blocking,
            _tracked: tracked,
        })
    }

    pub(crate) fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Starts a thread in the network namespace of the calling thread.
    pub(crate) fn resume(mut self) -> io::Result<Running> {
        let (sender, paused) = mpsc::sync_channel(1);
        let pause = CancellationToken::new();
        let running = Running {
            is_urgent: self.is_urgent,
            pause: pause.clone(),
            paused,
        };

        let thread = std::thread::Builder::new().name(self.name.to_string());
        thread.spawn(move || {
            let is_paused = self.runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = &mut self.future => false,
                    () = may_pause(&pause, &self.blocking) => true,
                }
            });
            if is_paused {
                _ = sender.send(self);
            }
        })?;
        Ok(running)
    }
}

async fn may_pause(pause: &CancellationToken, blocking: &AtomicUsize) {
    pause.cancelled().await;
    let deadline = Instant::now() + BLOCKING_TIMEOUT;
    while blocking.load(Ordering::SeqCst) > 0 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Pauses the threads that have not finished, and returns them in the order in which to resume them.
pub(crate) fn pause_all(threads: Vec<Running>) -> Vec<Paused> {
    let (urgent, others): (Vec<_>, Vec<_>) = threads.into_iter().partition(|thread| thread.is_urgent);
    let mut all = Vec::new();
    for group in [others, urgent] {
        for thread in &group {
            thread.pause.cancel();
        }
        let deadline = Instant::now() + PAUSE_TIMEOUT;
        for thread in group {
            let left = deadline.saturating_duration_since(Instant::now());
            all.extend(thread.paused.recv_timeout(left).ok());
        }
    }
    all.reverse();
    all
}

/// Forks once all other threads have exited or are blocked.
///
/// A running thread may hold a lock, which would never be released in the child. In particular, the standard
/// library takes a global lock whenever a thread starts or exits (`stack_overflow::thread_info`), and the
/// paused threads are exiting at this moment.
pub(crate) fn fork_when_idle() -> io::Result<ForkResult> {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    while is_another_thread_running() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(200));
    }
    svcnet_netlink::process::fork_abandoning_threads()
}

fn is_another_thread_running() -> bool {
    let this = gettid().to_string();
    let tasks = std::fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten();
    tasks.filter(|task| task.file_name() != *this).any(|task| {
        let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        // The state follows the name, which may contain anything (proc_pid_stat(5)).
        let fields = stat.rsplit_once(") ").map(|(_, fields)| fields);
        fields.is_some_and(|fields| fields.starts_with(['R', 'D']))
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn tasks_and_their_sockets_continue_on_another_thread() {
        use std::io::{Read as _, Write as _};

        let (mut client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        server.set_nonblocking(true).unwrap();
        let count = async move {
            let mut server = tokio::net::UnixStream::from_std(server).unwrap();
            let task = tokio::spawn(async move {
                let mut sum = 0;
                while let Ok(number) = server.read_u8().await {
                    sum = tokio::task::spawn_blocking(move || sum + number).await.unwrap();
                    server.write_u8(sum).await.unwrap();
                }
            });
            task.await.unwrap();
        };
        let mut paused = vec![Paused::new("test", false, Box::pin(count), Vec::new()).unwrap()];

        for expected in [2, 4, 6] {
            client.write_all(&[2]).unwrap();
            let running = paused.pop().unwrap().resume().unwrap();
            let mut sum = [0];
            client.read_exact(&mut sum).unwrap();
            assert_eq!(sum, [expected]);
            paused = pause_all(vec![running]);
        }
    }

    #[test]
    fn a_busy_thread_is_noticed() {
        let is_done = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
            let is_noticed = (0..1000).any(|_| is_another_thread_running());
            is_done.store(true, Ordering::Relaxed);
            assert!(is_noticed);
        });
    }

    #[test]
    fn a_finished_thread_is_not_resumed() {
        let finished = Paused::new("test", true, Box::pin(async {}), Vec::new()).unwrap();
        assert!(pause_all(vec![finished.resume().unwrap()]).is_empty());
    }
}
