//! Downloads one file, in as many ranges as it takes (RFC 9110, section 14).

use std::fs;
use std::path::Path;

use anyhow::{bail, ensure};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_RANGE, RANGE};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body_util::BodyExt as _;

use super::progress::Progress;
use super::{Interruption, Response, Retry, Source, with_stall_timeout};
use crate::checksum::{Checksum, Fingerprint};
use crate::sink::{Sink, link_or_copy, write_error};

/// The folder in a staging directory with the complete and partial downloads, named by their checksums.
pub(crate) const DOWNLOADS: &str = "downloads";

pub(crate) struct Download<'a> {
    /// The URL or path for the source.
    pub(crate) location: &'a str,
    /// Describes the file to the user.
    pub(crate) name: &'a str,
    pub(crate) sha256: Option<&'a Checksum>,
    pub(crate) size_max: u64,
}

/// What the attempts have received so far.
struct Partial {
    sink: Sink,
    /// The strong entity tag of the content.
    etag: Option<HeaderValue>,
    /// Whether a wrong checksum may be due to the transfer: the content has several parts, or had no length.
    is_doubtful: bool,
}

impl Download<'_> {
    /// Puts the file at `to`, which is in a staging directory. The caller rejects a wrong fingerprint.
    pub(crate) async fn save(&self, source: &impl Source, to: &Path) -> anyhow::Result<Fingerprint> {
        let directory = to.with_file_name(DOWNLOADS);
        fs::create_dir_all(&directory).map_err(|error| write_error(&directory, &error))?;
        let path = directory.join(self.sha256.map_or("unverified", Checksum::as_str));

        let mut partial = Partial {
            sink: Sink::resume(&path, self.size_max)?,
            etag: None,
            is_doubtful: false,
        };
        self.complete(source, &mut partial).await?;
        if partial.is_doubtful && self.sha256.is_some() && !self.is_verified(&partial) {
            partial.sink.clear()?;
            self.complete(source, &mut partial).await?;
        }

        let file = partial.sink.finish()?;
        link_or_copy(&path, to)?;
        Ok(file)
    }

    fn is_verified(&self, partial: &Partial) -> bool {
        self.sha256 == Some(&partial.sink.checksum())
    }

    async fn complete(&self, source: &impl Source, partial: &mut Partial) -> anyhow::Result<()> {
        let mut retry = Retry::new();
        // A peer without ranges sends the same bytes again, which is no progress.
        let mut size_reached = 0;
        while !self.is_verified(partial) {
            let Err(error) = self.attempt(source, partial).await else {
                break;
            };
            if partial.sink.size() > size_reached {
                size_reached = partial.sink.size();
                retry = Retry::new();
            }
            retry.wait(error).await?;
        }
        Ok(())
    }

    async fn attempt(&self, source: &impl Source, partial: &mut Partial) -> anyhow::Result<()> {
        // Without either, nothing would show that two parts belong to different files.
        if self.sha256.is_none() && partial.etag.is_none() {
            partial.sink.clear()?;
        }

        let response = source.request(self.location, &partial.range_headers()?).await?;
        let size = partial.accept(&response)?;
        let sink = &mut partial.sink;
        sink.check_size(size.unwrap_or(0))?;

        let mut progress = Progress::start(self.name, sink.size(), size);
        let mut body = response.into_body();
        while let Some(frame) = with_stall_timeout(body.frame()).await? {
            let frame = frame.map_err(|error| cut_off(sink, &svcnet_runtime::reason(&*error)))?;
            if let Some(data) = frame.data_ref() {
                sink.write(data)?;
                progress.update(sink.size());
            }
        }

        ensure!(
            size.is_none_or(|size| sink.size() >= size),
            cut_off(sink, "the response is incomplete")
        );
        Ok(())
    }
}

impl Partial {
    fn range_headers(&self) -> anyhow::Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        if self.sink.size() > 0 {
            headers.insert(RANGE, format!("bytes={}-", self.sink.size()).try_into()?);
            headers.extend(self.etag.clone().map(|etag| (IF_RANGE, etag)));
        }
        Ok(headers)
    }

    /// Prepares for the body of a response, and returns the size of the whole file, if it is known.
    fn accept(&mut self, response: &Response) -> anyhow::Result<Option<u64>> {
        let range = header(response, CONTENT_RANGE).and_then(parse_content_range);
        let size = match (response.status(), range) {
            (StatusCode::PARTIAL_CONTENT, Some((start, size))) if start == self.sink.size() => size,
            (StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE, _) => {
                self.sink.clear()?;
                bail!(Interruption::new(
                    "the peer cannot resume the download".to_string()
                ));
            }
            _ => {
                self.sink.clear()?;
                header(response, CONTENT_LENGTH).and_then(|length| length.parse().ok())
            }
        };

        let etag = response.headers().get(ETAG);
        self.etag = etag.filter(|etag| etag.as_bytes().starts_with(b"\"")).cloned();
        self.is_doubtful = self.sink.size() > 0 || size.is_none();
        Ok(size)
    }
}

fn header(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Returns the start and the total size in `bytes START-END/SIZE`. The size may be `*`.
fn parse_content_range(text: &str) -> Option<(u64, Option<u64>)> {
    let (start, rest) = text.strip_prefix("bytes ")?.split_once('-')?;
    let (_, size) = rest.split_once('/')?;
    Some((start.parse().ok()?, size.parse().ok()))
}

fn cut_off(sink: &Sink, reason: &str) -> Interruption {
    Interruption::new(format!(
        "the download was cut off after {} bytes ({reason})",
        sink.size()
    ))
}
