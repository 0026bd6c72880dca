//! A deadline that is extended by every request.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// A deadline that is cheap to extend: the timer is reset only when it fires.
pub(super) struct Deadline {
    at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Deadline {
    pub(super) fn after(duration: Duration) -> Self {
        let at = Instant::now() + duration;
        Self {
            at,
            timer: Box::pin(sleep_until(at)),
        }
    }

    pub(super) fn set(&mut self, duration: Duration) {
        self.at = Instant::now() + duration;
        if self.at < self.timer.deadline() {
            self.timer.as_mut().reset(self.at);
        }
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            if self.at <= Instant::now() {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(self.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn it_expires_at_the_last_time_set() {
        let started = Instant::now();
        let mut deadline = Deadline::after(Duration::from_secs(600));

        deadline.set(Duration::from_millis(10));
        deadline.set(Duration::from_millis(50));
        poll_fn(|context| deadline.poll(context)).await;
        assert!(started.elapsed() >= Duration::from_millis(50));
    }
}
