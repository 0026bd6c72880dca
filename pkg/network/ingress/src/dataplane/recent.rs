//! An in-memory tail of the access log, for `kubectl logs` of the ingress Pod.
//!
//! Every request is recorded, but most lines are never read. A request therefore only copies its strings into
//! one allocation, and readers format the lines.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use http::{HeaderName, StatusCode, Version, header};
use jiff::Timestamp;
use svcnet_sync::Mutex;

use crate::routing::log_format::{Entry, local_time, server_protocol};
use crate::routing::request::{Request, credentials};
use crate::routing::table::Backend;

/// The memory limit for all lines, about 3,000 typical lines.
const BYTES_MAX: usize = 1 << 20;
/// The increment by which the text buffer grows.
const GROWTH_BYTES: usize = 64 << 10;
/// Longer fields are truncated, so that a few requests cannot evict all others.
const FIELD_MAX: usize = 2048;
/// Maximum number of lines that a reader copies at once. Workers wait for the lock in the meantime.
const BATCH_MAX: usize = 64;
/// Readers poll, so that requests need not wake them.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most recent lines of the access log. Cheap to clone.
#[derive(Clone, Default)]
pub struct RecentLines(Arc<Mutex<Ring>>);

#[derive(Default)]
struct Ring {
    lines: VecDeque<Line>,
    /// The texts of all lines in one buffer. Separate allocations would fragment the heap and keep it
    /// resident.
    texts: VecDeque<u8>,
    /// The sequence number of the oldest line.
    first_sequence: u64,
    /// The bytes that were removed from the front of `texts`.
    removed_bytes: u64,
}

struct Line {
    time: Timestamp,
    /// The line's values. Its text is moved to `Ring::texts`.
    stored: StoredLine,
    /// The offset of the text, including the bytes that were already removed from the ring.
    start: u64,
    length: usize,
}

#[derive(Clone)]
pub(super) enum StoredLine {
    Compact(CompactLine),
    /// A line formatted with `log-format-upstream`.
    Formatted(String),
}

/// The values of a line in the default format.
#[derive(Clone)]
pub(super) struct CompactLine {
    /// Method, URI, referer, user agent, request ID, user and backend.
    texts: String,
    /// The end offsets of the first six fields in `texts`.
    ends: [u16; 6],
    client: IpAddr,
    version: Version,
    status: StatusCode,
    endpoint: Option<SocketAddr>,
    pub(super) sent: u64,
    pub(super) received: u64,
    pub(super) seconds: f64,
}

impl CompactLine {
    pub(super) fn new(
        request: &Request<'_>,
        version: Version,
        status: StatusCode,
        backend: Option<&Backend>,
        endpoint: Option<SocketAddr>,
    ) -> Self {
        let user = credentials(request.headers).map(|(user, _)| user);
        let fields = [
            request.method.as_str(),
            request.uri,
            header_or_dash(request, header::REFERER),
            header_or_dash(request, header::USER_AGENT),
            request.id,
            user.as_deref().unwrap_or_default(),
        ]
        .map(truncate_field);

        // Reserve space for two dashes and a port number.
        let backend_length = backend.map_or(0, |backend| {
            backend.service.namespace.len() + backend.service.name.len() + 7
        });
        let mut texts =
            String::with_capacity(fields.iter().map(|field| field.len()).sum::<usize>() + backend_length);
        let ends = fields.map(|field| {
            texts.push_str(field);
            u16::try_from(texts.len()).unwrap_or(u16::MAX)
        });
        if let Some(Backend { service, port, .. }) = backend {
            texts.extend([&service.namespace, "-", &service.name, "-"]);
            _ = write!(texts, "{port}");
        }

        Self {
            texts,
            ends,
            client: request.client,
            version,
            status,
            endpoint,
            sent: 0,
            received: 0,
            seconds: 0.0,
        }
    }

    fn entry(&self, time: Timestamp) -> Entry {
        let mut start = 0;
        let [method, uri, referer, user_agent, request_id, user] = self.ends.map(|end| {
            let end = usize::from(end);
            let field = self.texts[start..end].to_string();
            start = end;
            field
        });

        Entry {
            client: self.client,
            user,
            time: local_time(time),
            protocol: server_protocol(self.version).to_string(),
            method,
            uri,
            status: self.status.as_u16(),
            sent: self.sent,
            referer,
            user_agent,
            received: self.received,
            seconds: self.seconds,
            backend: self.texts[start..].to_string(),
            endpoint: self.endpoint,
            request_id,
            ..Entry::default()
        }
    }
}

pub(super) fn header_or_dash<'r>(request: &Request<'r>, name: HeaderName) -> &'r str {
    request
        .headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("-")
}

fn truncate_field(text: &str) -> &str {
    &text[..text.floor_char_boundary(FIELD_MAX)]
}

impl StoredLine {
    fn text_mut(&mut self) -> &mut String {
        match self {
            Self::Compact(compact) => &mut compact.texts,
            Self::Formatted(text) => text,
        }
    }

    fn into_text(self, time: Timestamp) -> String {
        match self {
            Self::Compact(compact) => compact.entry(time).to_string(),
            Self::Formatted(text) => text,
        }
    }
}

impl Ring {
    fn bytes(&self) -> usize {
        self.lines.len() * size_of::<Line>() + self.texts.len()
    }

    fn push(&mut self, time: Timestamp, stored: StoredLine, text: &str) {
        while self.bytes() + size_of::<Line>() + text.len() > BYTES_MAX
            && let Some(oldest) = self.lines.pop_front()
        {
            self.texts.drain(..oldest.length);
            self.removed_bytes += oldest.length as u64;
            self.first_sequence += 1;
        }

        self.lines.push_back(Line {
            time,
            stored,
            start: self.removed_bytes + self.texts.len() as u64,
            length: text.len(),
        });

        // Grow in fixed steps, because doubling the capacity would exceed the memory limit.
        if self.texts.capacity() - self.texts.len() < text.len() {
            self.texts.reserve_exact(text.len().max(GROWTH_BYTES));
        }
        self.texts.extend(text.as_bytes());
    }

    /// A copy of a line, with its text.
    fn restore(&self, line: &Line) -> (Timestamp, StoredLine) {
        let start = usize::try_from(line.start - self.removed_bytes).unwrap_or_default();
        let text = self.texts.range(start..start + line.length).copied().collect();

        let mut stored = line.stored.clone();
        *stored.text_mut() = String::from_utf8(text).unwrap_or_default();
        (line.time, stored)
    }
}

impl RecentLines {
    pub(super) fn push(&self, mut line: StoredLine) {
        let now = Timestamp::now();
        let text = std::mem::take(line.text_mut());
        self.0.lock().push(now, line, &text);
    }

    /// Streams batches of timestamped lines: the last `tail` lines, or all. With `follow`, the stream
    /// continues with new lines. A reader that falls behind receives a line with the number of dropped lines.
    pub fn read(
        &self,
        tail: Option<u64>,
        follow: bool,
    ) -> impl Stream<Item = Vec<(Timestamp, String)>> + use<> {
        let ring = self.0.lock();
        let next_sequence = ring.first_sequence + ring.lines.len() as u64;
        let start = next_sequence
            .saturating_sub(tail.unwrap_or(u64::MAX))
            .max(ring.first_sequence);
        let end = if follow { u64::MAX } else { next_sequence };

        futures::stream::unfold((self.clone(), start), move |(this, mut next)| async move {
            while next < end {
                let batch = this.batch(&mut next, end);
                if !batch.is_empty() {
                    return Some((batch, (this, next)));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            None
        })
    }

    /// Advances `next` past the returned lines.
    fn batch(&self, next: &mut u64, end: u64) -> Vec<(Timestamp, String)> {
        let ring = self.0.lock();
        let missed = ring.first_sequence.min(end).saturating_sub(*next);
        *next += missed;
        let offset = usize::try_from(next.saturating_sub(ring.first_sequence)).unwrap_or(usize::MAX);
        let count = usize::try_from(end - *next).map_or(BATCH_MAX, |remaining| remaining.min(BATCH_MAX));
        let stored: Vec<_> = ring
            .lines
            .iter()
            .skip(offset)
            .take(count)
            .map(|line| ring.restore(line))
            .collect();
        drop(ring);

        *next += stored.len() as u64;

        let mut lines = Vec::with_capacity(stored.len() + 1);
        if missed > 0 {
            let time = stored.first().map_or_else(Timestamp::now, |(time, _)| *time);
            lines.push((
                time,
                format!("svcnet: {missed} lines were dropped before they could be read"),
            ));
        }
        for (time, line) in stored {
            lines.push((time, line.into_text(time)));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    fn push(recent: &RecentLines, numbers: std::ops::Range<usize>) {
        for number in numbers {
            recent.push(StoredLine::Formatted(number.to_string()));
        }
    }

    fn texts(batch: Vec<(Timestamp, String)>) -> Vec<String> {
        batch.into_iter().map(|(_, text)| text).collect()
    }

    fn dropped_message(count: u64) -> String {
        format!("svcnet: {count} lines were dropped before they could be read")
    }

    #[tokio::test]
    async fn readers_get_the_tail_and_may_follow() {
        let recent = RecentLines::default();
        assert!(recent.read(None, false).concat().await.is_empty());

        push(&recent, 0..100);

        let all = recent.read(None, false);
        let last = recent.read(Some(2), false);
        let mut follower = Box::pin(recent.read(Some(0), true));
        push(&recent, 100..101);
        assert_eq!(all.concat().await.len(), 100);
        assert_eq!(texts(last.concat().await), ["98", "99"]);
        assert_eq!(texts(follower.next().await.unwrap()), ["100"]);
    }

    #[test]
    fn long_lines_do_not_grow_the_buffer_beyond_the_limit() {
        let recent = RecentLines::default();
        for length in (120..4000).step_by(3) {
            recent.push(StoredLine::Formatted("x".repeat(length)));
        }

        assert!(recent.0.lock().texts.capacity() <= BYTES_MAX + GROWTH_BYTES);
    }

    #[tokio::test]
    async fn memory_is_bounded_and_slow_readers_learn_of_the_gap() {
        let recent = RecentLines::default();
        push(&recent, 0..3);
        let slow = recent.read(None, false);
        let mut follower = Box::pin(recent.read(None, true));

        push(&recent, 3..50_000);
        let used = recent.0.lock().bytes();
        assert!((BYTES_MAX / 2..=BYTES_MAX).contains(&used), "{used}");

        assert_eq!(texts(slow.concat().await), [dropped_message(3)]);

        let first_sequence = recent.0.lock().first_sequence;
        assert_eq!(
            texts(follower.next().await.unwrap())[..2],
            [dropped_message(first_sequence), first_sequence.to_string()]
        );
    }
}
