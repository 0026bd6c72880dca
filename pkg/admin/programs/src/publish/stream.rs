//! Sends files, to a bounded number of clients at a time.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG};
use svcnet_api::{ApiError, Reason};
use svcnet_join::install::Request;
use svcnet_sync::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::response;

const SLOTS_MAX: usize = 16;
/// Keeps a single token or node from taking all slots.
const SLOTS_PER_USER_MAX: usize = 4;
const CHUNK_BYTES: usize = 128 << 10;
/// A client that reads no chunk for this time loses its slot.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The users of the requests in progress.
#[derive(Debug, Clone, Default)]
pub(super) struct Slots(Arc<Mutex<Vec<String>>>);

/// One request in progress, until dropped.
#[derive(Debug)]
pub(super) struct Slot {
    slots: Slots,
    user: String,
}

impl Slots {
    pub(super) fn acquire(&self, user: &str) -> Result<Slot, ApiError> {
        let mut users = self.0.lock();
        let slots_of_user = users.iter().filter(|holder| *holder == user).count();
        if users.len() >= SLOTS_MAX || slots_of_user >= SLOTS_PER_USER_MAX {
            let message = "too many hosts are downloading from this server; try again later";
            return Err(ApiError::new(Reason::TooManyRequests, message));
        }

        users.push(user.to_string());
        Ok(Slot {
            slots: self.clone(),
            user: user.to_string(),
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut users = self.slots.0.lock();
        if let Some(index) = users.iter().position(|holder| *holder == self.user) {
            users.swap_remove(index);
        }
    }
}

/// Streams a file. The client detects an aborted transfer by the announced length.
pub(super) fn respond(mut file: File, request: &Request, slot: Slot) -> io::Result<Response> {
    let metadata = file.metadata()?;
    let size = metadata.len();
    let etag = format!("\"{size:x}-{:x}-{:x}\"", metadata.ctime(), metadata.ctime_nsec());
    let start = range_start(request, &etag).filter(|start| *start < size);
    let length = size - file.seek(SeekFrom::Start(start.unwrap_or(0)))?;

    let (sender, mut receiver) = mpsc::channel(1);
    // A separate task notices a stalled client, whose body is not polled at all.
    svcnet_runtime::task::spawn(async move {
        send(tokio::fs::File::from_std(file).take(length), sender).await;
        drop(slot);
    });

    let body = Body::from_stream(futures::stream::poll_fn(move |context| {
        receiver.poll_recv(context)
    }));
    let mut response = response("application/octet-stream", body);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response
        .headers_mut()
        .insert(ETAG, etag.try_into().map_err(io::Error::other)?);
    if let Some(start) = start {
        let range = format!("bytes {start}-{}/{size}", size - 1);
        response
            .headers_mut()
            .insert(CONTENT_RANGE, range.try_into().map_err(io::Error::other)?);
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

/// The start of the range `bytes=START-`. Other ranges get the whole file (RFC 9110, section 14.2).
fn range_start(request: &Request, etag: &str) -> Option<u64> {
    if request.if_range.as_ref().is_some_and(|expected| expected != etag) {
        return None;
    }
    let range = request.range.as_ref()?.strip_prefix("bytes=")?;
    range.strip_suffix('-')?.parse().ok()
}

async fn send(mut file: tokio::io::Take<tokio::fs::File>, sender: mpsc::Sender<io::Result<Bytes>>) {
    while let Ok(Ok(permit)) = timeout(STALL_TIMEOUT, sender.reserve()).await {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match file.read_buf(&mut chunk).await {
            Ok(0) => return,
            Ok(_) => permit.send(Ok(chunk.into())),
            Err(error) => return permit.send(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_for_each_user_and_in_total() {
        let slots = Slots::default();
        let mut acquired: Vec<Slot> = (0..SLOTS_PER_USER_MAX)
            .map(|_| slots.acquire("a").unwrap())
            .collect();
        assert_eq!(slots.acquire("a").unwrap_err().reason, Reason::TooManyRequests);

        acquired.extend((acquired.len()..SLOTS_MAX).map(|user| slots.acquire(&user.to_string()).unwrap()));
        assert_eq!(slots.acquire("b").unwrap_err().reason, Reason::TooManyRequests);

        acquired.remove(0);
        slots.acquire("a").unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_loses_its_slot() {
        let slots = Slots::default();
        let file = tempfile::tempfile().unwrap();
        file.set_len(8 * CHUNK_BYTES as u64).unwrap();
        let request = Request::new("", "a", ([127, 0, 0, 1], 6443).into(), String::new());
        let _unread = respond(file, &request, slots.acquire("a").unwrap()).unwrap();
        assert_eq!(slots.0.lock().len(), 1);

        tokio::time::sleep(STALL_TIMEOUT * 3).await;
        assert!(slots.0.lock().is_empty());
    }
}
