//! Receives the body of a response, with limits on its size and on pauses.

use std::error::Error;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;

use crate::checksum::Fingerprint;
use crate::sink::Sink;

/// The longest wait for a response, and for the next bytes of its body.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit of checksum files and JSON.
const SMALL_BYTES_MAX: usize = 1 << 20;
const MEGABYTE: u64 = 1_000_000;

pub(crate) type Response = http::Response<UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>>;

/// The line on standard error that announces a download. On a terminal, it also shows the progress.
struct Progress {
    text: String,
    size: Option<u64>,
    percent: u64,
    is_terminal: bool,
}

/// Awaits one step of an exchange with a peer that may hang.
pub(crate) async fn with_stall_timeout<T>(step: impl Future<Output = T>) -> anyhow::Result<T> {
    let seconds = STALL_TIMEOUT.as_secs();
    timeout(STALL_TIMEOUT, step)
        .await
        .map_err(|_| anyhow!("the peer has stalled for {seconds} s; check the network and try again"))
}

pub(crate) async fn read_small(response: Response) -> anyhow::Result<Bytes> {
    let limited = Limited::new(response.into_body(), SMALL_BYTES_MAX);
    let body = with_stall_timeout(limited.collect())
        .await?
        .map_err(|error| anyhow!(error))
        .context("cannot read the response")?;
    Ok(body.to_bytes())
}

/// Streams a body to a file. `name` describes it to the user.
pub(crate) async fn save(response: Response, mut sink: Sink, name: &str) -> anyhow::Result<Fingerprint> {
    let size: Option<u64> = response
        .headers()
        .get(CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse().ok());
    sink.check_size(size.unwrap_or(0))?;

    let mut progress = Progress::start(name, size);
    let mut body = response.into_body();
    let mut received = 0;
    while let Some(frame) = with_stall_timeout(body.frame()).await? {
        let frame = frame.map_err(|error| {
            let reason = svcnet_runtime::reason(&*error);
            anyhow!("the download was cut off after {received} bytes ({reason}); try again")
        })?;
        if let Some(data) = frame.data_ref() {
            sink.write(data)?;
            received += data.len() as u64;
            progress.update(received);
        }
    }
    sink.finish()
}

impl Progress {
    fn start(name: &str, size: Option<u64>) -> Self {
        let text = match size {
            Some(size) => format!("downloading {name} ({} MB)", size.div_ceil(MEGABYTE)),
            None => format!("downloading {name}"),
        };
        let is_terminal = io::stderr().is_terminal();
        _ = write!(io::stderr(), "{text}{}", if is_terminal { "" } else { "\n" });
        Self {
            text,
            size,
            percent: 0,
            is_terminal,
        }
    }

    fn update(&mut self, received: u64) {
        let percent = self.size.and_then(|size| (received * 100).checked_div(size));
        if let Some(percent) = percent
            && self.is_terminal
            && percent > self.percent
        {
            self.percent = percent;
            _ = write!(io::stderr(), "\r{} {percent}%", self.text);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            _ = writeln!(io::stderr());
        }
    }
}
