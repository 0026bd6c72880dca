//! Streaming bodies. Nothing is buffered: each side reads only as fast as the other side writes.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::StreamBody;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::http1::{self, Connection, HeaderCase, Pipe, Splice, cannot_splice};
use super::rate_limiter::RateLimiter;
use super::telemetry::Record;
use super::upgrade::UpgradedBackend;
use crate::routing::settings::Rate;

/// The source of a body.
pub(super) enum Source {
    /// A body that is already in memory.
    Full(Bytes),
    Http2(Incoming),
    Client(http1::Incoming),
    Backend(Box<http1::Download>),
    /// No body: the backend has switched to the protocol that the client requested.
    Upgraded(Box<Connection>),
    /// Less common bodies.
    Other(UnsyncBoxBody<Bytes, io::Error>),
}

/// The body of a request to a backend.
pub(super) struct Upload {
    incoming: Option<TimeoutBody>,
    /// The maximum number of bytes that may still arrive.
    remaining: u64,
    progress: Arc<Progress>,
}

/// The progress of an upload.
#[derive(Debug)]
pub(super) struct Progress {
    started: Instant,
    /// Milliseconds from `started` to the last read.
    last_read_ms: AtomicU64,
    bytes: AtomicU64,
    finished: AtomicBool,
    too_large: AtomicBool,
}

/// The body of a response to a client.
pub(super) struct Body {
    content: Content,
    /// The record is written to the log when the body ends or is dropped. It is boxed, because a response
    /// moves through several futures.
    record: Option<Box<Record>>,
    /// The limiter is allocated only with `limit-rate`.
    limiter: Option<Box<RateLimiter>>,
    /// Whether to close the connection after the response (`keep-alive: 0`).
    pub(super) closes_connection: bool,
    /// The backend's spelling of the response's header names.
    pub(super) header_case: HeaderCase,
}

enum Content {
    Text(Option<Bytes>),
    Relayed(TimeoutBody),
    /// No body; the upgraded connection follows the response.
    Upgraded(Option<UpgradedBackend>),
}

/// A body with a timeout between reads.
struct TimeoutBody {
    source: Source,
    read_timeout: Duration,
    /// The timer, allocated when a read first blocks.
    timer: Option<Pin<Box<Sleep>>>,
    is_timer_armed: bool,
}

impl Default for Source {
    fn default() -> Self {
        Self::Full(Bytes::new())
    }
}

impl HttpBody for Source {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.get_mut() {
            Self::Full(data) if data.is_empty() => Poll::Ready(None),
            Self::Full(data) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(data))))),
            Self::Http2(incoming) => {
                let frame = ready!(Pin::new(incoming).poll_frame(context));
                Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)))
            }
            Self::Client(incoming) => {
                let data = ready!(incoming.poll_data(context));
                Poll::Ready(data.map(|data| data.map(Frame::data)))
            }
            Self::Backend(download) => Pin::new(&mut **download).poll_frame(context),
            Self::Upgraded(_) => Poll::Ready(None),
            Self::Other(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(data) => data.is_empty(),
            Self::Http2(incoming) => incoming.is_end_stream(),
            Self::Client(incoming) => incoming.is_done(),
            Self::Backend(download) => download.is_end_stream(),
            Self::Upgraded(_) => true,
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(data) => SizeHint::with_exact(data.len() as u64),
            Self::Http2(incoming) => incoming.size_hint(),
            Self::Client(incoming) => incoming
                .length()
                .map_or_else(SizeHint::default, SizeHint::with_exact),
            Self::Backend(download) => download.size_hint(),
            Self::Upgraded(_) => SizeHint::with_exact(0),
            Self::Other(body) => body.size_hint(),
        }
    }
}

impl TimeoutBody {
    fn new(source: Source, read_timeout: Duration) -> Self {
        Self {
            source,
            read_timeout,
            timer: None,
            is_timer_armed: false,
        }
    }

    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.source).poll_frame(context) {
            self.is_timer_armed = false;
            return Poll::Ready(frame);
        }

        self.poll_timeout(context).map(|error| Some(Err(error)))
    }

    /// Polls the timeout of a read that has blocked.
    fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep(self.read_timeout)));
        if !self.is_timer_armed {
            self.is_timer_armed = true;
            timer.as_mut().reset(Instant::now() + self.read_timeout);
        }

        ready!(timer.as_mut().poll(context));
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }
}

impl Splice for TimeoutBody {
    fn can_splice(&self) -> bool {
        match &self.source {
            Source::Client(incoming) => incoming.can_splice(),
            Source::Backend(download) => download.can_splice(),
            _ => false,
        }
    }

    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>> {
        let spliced = match &mut self.source {
            Source::Client(incoming) => incoming.poll_splice(context, pipe),
            Source::Backend(download) => download.poll_splice(context, pipe),
            _ => cannot_splice(),
        };
        if spliced.is_pending() {
            return self.poll_timeout(context).map(Err);
        }

        self.is_timer_armed = false;
        spliced
    }
}

impl Upload {
    /// `max` is the size limit in bytes, or 0 for none. `read_timeout` is the timeout between reads.
    pub(super) fn new(incoming: Source, max: u64, read_timeout: Duration) -> Self {
        let finished = incoming.is_end_stream();
        Self {
            incoming: if finished {
                None
            } else {
                Some(TimeoutBody::new(incoming, read_timeout))
            },
            remaining: if max == 0 { u64::MAX } else { max },
            progress: Arc::new(Progress::new(finished)),
        }
    }

    /// Creates the upload of a request without a body.
    pub(super) fn none() -> Self {
        Self::empty(&Arc::new(Progress::new(true)))
    }

    /// Creates an empty upload, to retry a request that has no body.
    pub(super) fn empty(progress: &Arc<Progress>) -> Self {
        Self {
            incoming: None,
            remaining: 0,
            progress: progress.clone(),
        }
    }

    /// Replaces the source of the body, if there is one.
    pub(super) fn map(mut self, change: impl FnOnce(Source) -> Source) -> Self {
        if let Some(body) = &mut self.incoming {
            body.source = change(std::mem::take(&mut body.source));
        }
        self
    }

    /// Reads the whole body into memory, from where it is sent later. Fails with
    /// [`io::ErrorKind::FileTooLarge`] if it has more than `bytes_max`.
    pub(super) async fn buffer(&mut self, bytes_max: usize) -> io::Result<Bytes> {
        let Some(body) = &mut self.incoming else {
            return Ok(Bytes::new());
        };
        if body.source.size_hint().lower() > bytes_max as u64 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut data = BytesMut::new();
        let mut trailers = None;
        while let Some(frame) = poll_fn(|context| body.poll_frame(context)).await {
            match frame?.into_data() {
                Ok(chunk) if data.len() + chunk.len() > bytes_max => {
                    return Err(io::ErrorKind::FileTooLarge.into());
                }
                Ok(chunk) => data.extend_from_slice(&chunk),
                Err(frame) => trailers = Some(frame),
            }
        }

        let data = data.freeze();
        body.source = match trailers {
            None => Source::Full(data.clone()),
            Some(trailers) => {
                let frames = [Ok(Frame::data(data.clone())), Ok(trailers)];
                Source::Other(UnsyncBoxBody::new(StreamBody::new(futures::stream::iter(frames))))
            }
        };
        Ok(data)
    }

    pub(super) fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    /// Whether the declared length exceeds the limit.
    pub(super) fn is_too_large(&self) -> bool {
        self.size_hint().lower() > self.remaining
    }

    /// Updates the progress. Fails if the body exceeds the limit.
    fn record_read(&mut self, bytes: u64, finished: bool) -> io::Result<()> {
        let progress = &self.progress;
        let elapsed = progress.started.elapsed().as_millis();
        progress
            .last_read_ms
            .store(u64::try_from(elapsed).unwrap_or(u64::MAX), Ordering::Relaxed);
        progress.bytes.fetch_add(bytes, Ordering::Relaxed);
        progress.finished.store(finished, Ordering::Relaxed);

        let Some(remaining) = self.remaining.checked_sub(bytes) else {
            progress.too_large.store(true, Ordering::Relaxed);
            return Err(io::ErrorKind::FileTooLarge.into());
        };
        self.remaining = remaining;
        Ok(())
    }
}

impl Splice for Upload {
    fn can_splice(&self) -> bool {
        self.incoming.as_ref().is_some_and(TimeoutBody::can_splice)
    }

    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>> {
        let Some(incoming) = &mut self.incoming else {
            return cannot_splice();
        };

        let bytes = ready!(incoming.poll_splice(context, pipe))?;
        let finished = incoming.source.is_end_stream();
        self.record_read(bytes, finished)?;
        Poll::Ready(Ok(bytes))
    }
}

impl Progress {
    fn new(finished: bool) -> Self {
        Self {
            started: Instant::now(),
            last_read_ms: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            finished: finished.into(),
            too_large: false.into(),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_too_large(&self) -> bool {
        self.too_large.load(Ordering::Relaxed)
    }

    /// Completes when the backend has neither read nor responded within the timeout.
    pub(super) async fn timeout(&self, send: Duration, read: Duration) {
        let started = Instant::now();
        loop {
            let last_read = self.started + Duration::from_millis(self.last_read_ms.load(Ordering::Relaxed));
            let timeout = if self.finished.load(Ordering::Relaxed) {
                read
            } else {
                send
            };

            let deadline = last_read.max(started) + timeout;
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

impl HttpBody for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(incoming) = &mut self.incoming else {
            return Poll::Ready(None);
        };

        let frame = ready!(incoming.poll_frame(context));
        let finished = frame.is_none() || incoming.source.is_end_stream();
        let bytes = match &frame {
            Some(Ok(frame)) => frame.data_ref().map_or(0, |data| data.len() as u64),
            Some(Err(_)) | None => 0,
        };

        self.record_read(bytes, finished)?;
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.incoming
            .as_ref()
            .is_none_or(|body| body.source.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), |body| body.source.size_hint())
    }
}

impl Body {
    fn new(content: Content) -> Self {
        Self {
            content,
            record: None,
            limiter: None,
            closes_connection: false,
            header_case: HeaderCase::default(),
        }
    }

    pub(super) fn text(text: impl Into<Bytes>) -> Self {
        let text: Bytes = text.into();
        Self::new(Content::Text(if text.is_empty() { None } else { Some(text) }))
    }

    pub(super) fn relayed(incoming: Source, read_timeout: Duration) -> Self {
        Self::new(Content::Relayed(TimeoutBody::new(incoming, read_timeout)))
    }

    pub(super) fn upgraded(backend: UpgradedBackend) -> Self {
        Self::new(Content::Upgraded(Some(backend)))
    }

    /// Takes the connection to relay after the response.
    pub(super) fn take_upgraded(&mut self) -> Option<UpgradedBackend> {
        match &mut self.content {
            Content::Upgraded(backend) => backend.take(),
            Content::Text(_) | Content::Relayed(_) => None,
        }
    }

    /// Whether the ingress generated the response itself.
    pub(super) fn is_generated(&self) -> bool {
        matches!(self.content, Content::Text(_))
    }

    /// Drops the content: a response to HEAD contains only its length.
    pub(super) fn discard_content(&mut self) {
        self.content = Content::Text(None);
    }

    pub(super) fn with_header_case(mut self, case: HeaderCase) -> Self {
        self.header_case = case;
        self
    }

    pub(super) fn with_rate_limit(mut self, rate: Rate) -> Self {
        self.limiter = RateLimiter::new(rate).map(Box::new);
        self
    }

    pub(super) fn with_record(mut self, record: Option<Box<Record>>, closes_connection: bool) -> Self {
        self.record = record;
        self.closes_connection = closes_connection;
        self
    }
}

impl Splice for Body {
    fn can_splice(&self) -> bool {
        self.limiter.is_none() && matches!(&self.content, Content::Relayed(body) if body.can_splice())
    }

    fn poll_splice(&mut self, context: &mut Context<'_>, pipe: &mut Pipe) -> Poll<io::Result<u64>> {
        let Content::Relayed(body) = &mut self.content else {
            return cannot_splice();
        };

        let bytes = ready!(body.poll_splice(context, pipe))?;
        if let Some(record) = &mut self.record {
            record.bytes_sent += bytes;
        }
        Poll::Ready(Ok(bytes))
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = &mut *self;
        let frame = match &mut this.content {
            Content::Text(text) => text.take().map(|text| Ok(Frame::data(text))),
            Content::Relayed(body) => match &mut this.limiter {
                Some(limiter) => {
                    ready!(limiter.poll_frame(context, |context| body.poll_frame(context)))
                }
                None => ready!(body.poll_frame(context)),
            },
            Content::Upgraded(_) => None,
        };

        if let Some(Ok(frame)) = &frame
            && let Some(record) = &mut self.record
        {
            record.bytes_sent += frame.data_ref().map_or(0, |data| data.len() as u64);
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Text(text) => text.is_none(),
            Content::Relayed(body) => {
                let is_sent = self.limiter.as_ref().is_none_or(|limiter| limiter.is_empty());
                is_sent && body.source.is_end_stream()
            }
            Content::Upgraded(_) => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Text(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Content::Relayed(body) => body.source.size_hint(),
            Content::Upgraded(_) => SizeHint::with_exact(0),
        }
    }
}
