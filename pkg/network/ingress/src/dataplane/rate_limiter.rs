//! `limit-rate`: limits the bandwidth of a response.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Frame;
use tokio::time::{Instant, Sleep, sleep};

use crate::routing::settings::Rate;

/// The interval between writes of a rate-limited response.
const INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct RateLimiter {
    bytes_per_second: u64,
    /// The number of initial bytes that are sent at full speed.
    burst_bytes: u64,
    started: Instant,
    sent: u64,
    /// Data received from the backend but not yet sent.
    pending: Bytes,
    timer: Pin<Box<Sleep>>,
}

type FramePoll = Poll<Option<io::Result<Frame<Bytes>>>>;

impl RateLimiter {
    /// `None` without a limit.
    pub(super) fn new(rate: Rate) -> Option<Self> {
        let kilobytes = rate.kilobytes?;
        Some(Self {
            bytes_per_second: u64::from(kilobytes) << 10,
            burst_bytes: rate.after.saturating_mul(1 << 10),
            started: Instant::now(),
            sent: 0,
            pending: Bytes::new(),
            timer: Box::pin(sleep(Duration::ZERO)),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Polls for the next frame, split to fit the rate. `next` reads a frame from the backend.
    pub(super) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
        next: impl FnOnce(&mut Context<'_>) -> FramePoll,
    ) -> FramePoll {
        if self.pending.is_empty() {
            match ready!(next(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.pending = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }

        loop {
            let available = self.available_bytes();
            if available > 0 || self.pending.is_empty() {
                let length =
                    usize::try_from(available).map_or(self.pending.len(), |max| max.min(self.pending.len()));
                self.sent += length as u64;
                return Poll::Ready(Some(Ok(Frame::data(self.pending.split_to(length)))));
            }

            ready!(self.timer.as_mut().poll(context));
            self.timer.as_mut().reset(Instant::now() + INTERVAL);
        }
    }

    /// The number of bytes that may be sent now.
    fn available_bytes(&self) -> u64 {
        let milliseconds = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let budget = self.bytes_per_second.saturating_mul(milliseconds) / 1000;
        self.burst_bytes.saturating_add(budget).saturating_sub(self.sent)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn frame_length(polled: FramePoll) -> usize {
        match polled {
            Poll::Ready(Some(Ok(frame))) => frame.into_data().unwrap().len(),
            _ => 0,
        }
    }

    #[tokio::test]
    async fn a_response_continues_as_time_passes() {
        let rate = Rate {
            kilobytes: Some(1),
            after: 1,
        };
        let mut limiter = RateLimiter::new(rate).unwrap();
        let mut context = Context::from_waker(Waker::noop());
        let data = Bytes::from(vec![0; 4 << 10]);

        let first =
            frame_length(limiter.poll_frame(&mut context, |_| Poll::Ready(Some(Ok(Frame::data(data))))));
        assert!((1 << 10..2 << 10).contains(&first), "{first}");
        assert!(!limiter.is_empty());

        limiter.started -= Duration::from_secs(60);
        assert_eq!(
            frame_length(limiter.poll_frame(&mut context, |_| Poll::Pending)),
            (4 << 10) - first
        );
        assert!(limiter.is_empty());
        assert!(RateLimiter::new(Rate::default()).is_none());
    }
}
