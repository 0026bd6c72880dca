//! Receives files from upstream or from a server, over a network that may fail at any time.
//!
//! A [`Source`] sends single requests, and marks the failures that may pass as an [`Interruption`]. This
//! module repeats those requests, and continues each file after the bytes that have arrived.

mod file;
mod progress;
mod retry;

use std::error::Error;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use http::HeaderMap;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use tokio::time::timeout;

pub(crate) use self::file::{DOWNLOADS, Download};
use self::retry::Retry;
pub(crate) use self::retry::{Contact, Interruption};

/// The longest wait for a response, and for the next bytes of its body.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit of checksum files and JSON.
const SMALL_BYTES_MAX: usize = 1 << 20;

pub(crate) type Response = http::Response<UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>>;

pub(crate) trait Source {
    /// Returns a successful response, or the refusal of a range.
    async fn request(&self, location: &str, headers: &HeaderMap) -> anyhow::Result<Response>;
}

/// Awaits one step of an exchange with a peer that may hang.
pub(crate) async fn with_stall_timeout<T>(step: impl Future<Output = T>) -> Result<T, Interruption> {
    let seconds = STALL_TIMEOUT.as_secs();
    timeout(STALL_TIMEOUT, step)
        .await
        .map_err(|_| Interruption::new(format!("the peer has stalled for {seconds} s")))
}

pub(crate) async fn read_small(response: Response) -> anyhow::Result<Bytes> {
    let limited = Limited::new(response.into_body(), SMALL_BYTES_MAX);
    match with_stall_timeout(limited.collect()).await? {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(anyhow!("cannot read the response: {error}")),
        Err(error) => {
            let reason = svcnet_runtime::reason(&*error);
            Err(Interruption::new(format!("cannot read the response: {reason}")).into())
        }
    }
}

/// Gets a checksum file or JSON, with retries.
pub(crate) async fn fetch_small(source: &impl Source, location: &str) -> anyhow::Result<Bytes> {
    let mut retry = Retry::new();
    loop {
        let attempt = async { read_small(source.request(location, &HeaderMap::new()).await?).await };
        match attempt.await {
            Ok(body) => return Ok(body),
            Err(error) => retry.wait(error).await?,
        }
    }
}
