//! Copies a request's body while the backend reads it. Copies never delay the backend: a reader that is too
//! slow gets an error instead of the rest.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use svcnet_sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::Source;

/// The number of bytes that a reader may lag behind.
const LAG_BYTES_MAX: usize = 1 << 20;

/// The original body, which fills the copies as it is read.
pub(super) struct Tee {
    body: Source,
    copies: Vec<Writer>,
}

/// The writing end of a copy. Dropping it early makes the copy fail.
pub(super) struct Writer {
    shared: Arc<BodyCopy>,
}

/// The reading end of a copy, which acts as a body.
pub(super) struct Reader {
    shared: Arc<BodyCopy>,
    length: SizeHint,
    /// The buffer quota for the chunk that is being sent.
    quota: Option<OwnedSemaphorePermit>,
}

struct BodyCopy {
    /// The number of bytes that all copies together may still buffer.
    buffer_budget: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    data: BytesMut,
    quota: Option<OwnedSemaphorePermit>,
    end: Option<Result<(), io::ErrorKind>>,
    reader: Option<Waker>,
}

/// Creates a copy for a body of this length, with buffer quota from `buffer_budget`.
pub(super) fn copy(length: SizeHint, buffer_budget: &Arc<Semaphore>) -> (Writer, Reader) {
    let shared = Arc::new(BodyCopy {
        buffer_budget: buffer_budget.clone(),
        state: Mutex::default(),
    });
    let reader = Reader {
        shared: shared.clone(),
        length,
        quota: None,
    };
    (Writer { shared }, reader)
}

impl Tee {
    pub(super) fn new(body: Source, copies: Vec<Writer>) -> Self {
        Self { body, copies }
    }
}

impl HttpBody for Tee {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.copies.iter().for_each(|copy| copy.push(data));
        }

        // Nothing polls the body after its last part.
        let is_complete = match frame {
            None => true,
            Some(Ok(_)) => self.body.is_end_stream(),
            Some(Err(_)) => false,
        };
        if is_complete {
            for writer in self.copies.drain(..) {
                writer.shared.end(Ok(()));
            }
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Writer {
    /// Copies the bytes, because the connection could not reuse its buffer otherwise.
    fn push(&self, data: &[u8]) {
        let mut state = self.shared.state.lock();
        if state.end.is_some() {
            return;
        }

        let fits = state.data.len() + data.len() <= LAG_BYTES_MAX;
        let quota = match u32::try_from(data.len()) {
            Ok(length) if fits => self
                .shared
                .buffer_budget
                .clone()
                .try_acquire_many_owned(length)
                .ok(),
            _ => None,
        };
        let Some(quota) = quota else {
            drop(state);
            self.shared.end(Err(io::ErrorKind::OutOfMemory));
            return;
        };

        match &mut state.quota {
            Some(reserved) => reserved.merge(quota),
            None => state.quota = Some(quota),
        }
        state.data.extend_from_slice(data);
        wake_reader(state);
    }
}

/// Wakes the reader after unlocking the state, so that the reader need not wait for the lock.
fn wake_reader(mut state: MutexGuard<'_, State>) {
    let reader = state.reader.take();
    drop(state);

    if let Some(reader) = reader {
        reader.wake();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.end(Err(io::ErrorKind::UnexpectedEof));
    }
}

impl BodyCopy {
    /// Finishes the copy. Only the first call has an effect.
    fn end(&self, end: Result<(), io::ErrorKind>) {
        let mut state = self.state.lock();
        if state.end.is_some() {
            return;
        }

        state.end = Some(end);
        if end.is_err() {
            state.data = BytesMut::new();
            state.quota = None;
        }
        wake_reader(state);
    }
}

impl HttpBody for Reader {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let shared = self.shared.clone();
        let mut state = shared.state.lock();
        self.quota = state.quota.take();

        if !state.data.is_empty() {
            let data = std::mem::take(&mut state.data).freeze();
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        match state.end {
            Some(Ok(())) => Poll::Ready(None),
            Some(Err(kind)) => Poll::Ready(Some(Err(kind.into()))),
            None => {
                state.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.length
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.end(Err(io::ErrorKind::BrokenPipe));
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    /// Writes the parts to a copy, and returns what its reader receives. Checks that the budget is restored.
    async fn copy_parts(parts: &[&[u8]], complete: bool, bytes_max: usize) -> Result<Vec<u8>, io::ErrorKind> {
        let buffer_budget = Arc::new(Semaphore::new(bytes_max));
        let (writer, reader) = copy(SizeHint::default(), &buffer_budget);

        parts.iter().for_each(|part| writer.push(part));
        if complete {
            writer.shared.end(Ok(()));
        }
        drop(writer);

        let read = reader.collect().await.map(|body| body.to_bytes().to_vec());
        assert_eq!(buffer_budget.available_permits(), bytes_max);
        read.map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn a_copy_is_complete_or_an_error() {
        assert_eq!(copy_parts(&[b"a", b"bc"], true, 3).await, Ok(b"abc".to_vec()));
        assert_eq!(
            copy_parts(&[b"a"], false, 3).await,
            Err(io::ErrorKind::UnexpectedEof)
        );
        assert_eq!(
            copy_parts(&[b"ab", b"cd"], true, 3).await,
            Err(io::ErrorKind::OutOfMemory)
        );

        let long = vec![0; LAG_BYTES_MAX / 2 + 1];
        let lagging = copy_parts(&[&long, &long], true, 4 * LAG_BYTES_MAX).await;
        assert_eq!(lagging, Err(io::ErrorKind::OutOfMemory));
    }
}
