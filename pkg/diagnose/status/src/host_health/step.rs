//! Runs a part of an inspection that may block forever, as any access to a dead network mount does.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use svcnet_sync::Mutex;

/// This is below the time for which a scrape waits for an agent.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The parser of the settings needs the stack of a main thread.
const STACK_BYTES: usize = 8 << 20;

/// The steps that have a thread. One that hangs is not started again, which bounds the threads.
static RUNNING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

pub(super) struct Step<T> {
    subject: String,
    deadline: Instant,
    /// `None` if the previous run still hangs.
    result: Option<Receiver<T>>,
}

#[derive(Debug)]
pub(super) struct Unfinished {
    subject: String,
    pub(super) is_hung: bool,
}

/// An entry of [`RUNNING`].
struct Running(String);

impl<T: Send + 'static> Step<T> {
    /// Calls `read` with a copy of `input`. `subject` identifies the step, also to users.
    pub(super) fn start<I: Clone + Send + 'static>(
        subject: &str,
        input: &I,
        read: impl FnOnce(I) -> T + Send + 'static,
    ) -> Self {
        let is_new = RUNNING.lock().insert(subject.to_string());
        let result = is_new.then(|| {
            let running = Running(subject.to_string());
            let input = input.clone();
            let (sender, receiver) = mpsc::channel();

            // A thread that does not start closes the channel.
            _ = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
                let value = read(input);
                drop(running);
                _ = sender.send(value);
            });
            receiver
        });

        Self {
            subject: subject.to_string(),
            deadline: Instant::now() + TIMEOUT,
            result,
        }
    }

    pub(super) fn wait(self) -> Result<T, Unfinished> {
        let result = match self.result {
            Some(receiver) => receiver.recv_timeout(self.deadline.saturating_duration_since(Instant::now())),
            None => Err(RecvTimeoutError::Timeout),
        };
        result.map_err(|error| Unfinished {
            subject: self.subject,
            is_hung: error == RecvTimeoutError::Timeout,
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.lock().remove(&self.0);
    }
}

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = if self.is_hung {
            "timed out"
        } else {
            "its thread failed"
        };
        write!(f, "{} ({why})", self.subject)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_hangs_gets_no_second_thread() {
        let (release, blocked) = mpsc::channel::<()>();
        let first = Step::start("a disk", &(), move |()| _ = blocked.recv());
        assert!(Step::start("a disk", &(), |()| ()).wait().unwrap_err().is_hung);

        drop(release);
        first.result.unwrap().recv().unwrap();
        assert!(Step::start("a disk", &(), |()| ()).result.is_some());
    }
}
