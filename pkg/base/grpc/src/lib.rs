//! The client side of gRPC over HTTP/2: message framing, size limits and the call status. Callers own the
//! connection. A gRPC framework would add `protoc` to the build and much more code to the binary.
//!
//! Each message has a prefix of five bytes: a compression flag and the length in big-endian order. The status
//! is in the trailers, or in the headers of a response without messages. Requests do not advertise
//! compression, so a compressed response is an error.

use bytes::{Buf as _, Bytes, BytesMut};
use http::HeaderMap;
use http::header::{CONTENT_TYPE, TE};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use percent_encoding::percent_decode;
use prost::Message;

const PREFIX_LEN: usize = 5;

/// The gRPC status codes that callers distinguish.
pub mod code {
    pub const OK: u32 = 0;
    pub const UNKNOWN: u32 = 2;
    pub const DEADLINE_EXCEEDED: u32 = 4;
    pub const NOT_FOUND: u32 = 5;
    pub const UNIMPLEMENTED: u32 = 12;
    pub const UNAVAILABLE: u32 = 14;
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The server reported a status other than `OK`.
    #[error("gRPC status {code}: {message}")]
    Status { code: u32, message: String },
    #[error(transparent)]
    Transport(hyper::Error),
    #[error(transparent)]
    Decode(prost::DecodeError),
    #[error("unsupported compression in the response")]
    Compressed,
    #[error("the response has a message of {length} bytes, which exceeds the limit of {limit}")]
    TooLarge { length: usize, limit: usize },
    #[error("the response was truncated")]
    Truncated,
    #[error("the response has no gRPC status")]
    NoStatus,
    #[error("the response has no message")]
    NoMessage,
    #[error("the response has more than one message")]
    ExtraMessage,
}

/// Starts a request for the method at `uri`, such as `http://localhost/etcdserverpb.KV/Range`.
pub fn request(uri: String) -> http::request::Builder {
    http::Request::post(uri)
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
}

/// Encodes a message with its prefix, for the body of a request.
pub fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_LEN + length);
    frame.push(0);
    frame.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    // Encoding into a Vec cannot fail.
    _ = message.encode(&mut frame);
    frame.into()
}

/// Reads the messages of a response.
#[derive(Debug)]
pub struct Reader<B = Incoming> {
    body: B,
    buffer: BytesMut,
    message_bytes_max: usize,
    /// Whether the server has reported the status `OK`.
    is_ok: bool,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> Reader<B> {
    /// Fails if the headers already report an error. A message above `message_bytes_max` is rejected by its
    /// prefix, before it is buffered.
    pub fn new(response: http::Response<B>, message_bytes_max: usize) -> Result<Self, Error> {
        let is_ok = check_status(response.headers())?;

        Ok(Self {
            is_ok,
            body: response.into_body(),
            buffer: BytesMut::new(),
            message_bytes_max,
        })
    }

    /// Returns the next message, or `None` once the call has completed successfully. Cancel safe.
    pub async fn message<M: Message + Default>(&mut self) -> Result<Option<M>, Error> {
        let bytes = self.next_bytes().await?;
        bytes.map(M::decode).transpose().map_err(Error::Decode)
    }

    /// Returns the only message of a unary call, after checking the status.
    pub async fn unary<M: Message + Default>(mut self) -> Result<M, Error> {
        let bytes = self.next_bytes().await?.ok_or(Error::NoMessage)?;
        if self.next_bytes().await?.is_some() {
            return Err(Error::ExtraMessage);
        }

        M::decode(bytes).map_err(Error::Decode)
    }

    async fn next_bytes(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            if let Some(message) = self.take_buffered()? {
                return Ok(Some(message));
            }

            let Some(frame) = self.body.frame().await else {
                break;
            };
            match frame.map_err(Error::Transport)?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    self.is_ok |= check_status(&frame.into_trailers().unwrap_or_default())?;
                    break;
                }
            }
        }

        if !self.buffer.is_empty() {
            return Err(Error::Truncated);
        }
        if !self.is_ok {
            return Err(Error::NoStatus);
        }

        Ok(None)
    }

    /// Removes the first message from the buffer, if it is complete.
    fn take_buffered(&mut self) -> Result<Option<Bytes>, Error> {
        let Some((&[compression, length @ ..], rest)) = self.buffer.split_first_chunk::<PREFIX_LEN>() else {
            return Ok(None);
        };
        if compression != 0 {
            return Err(Error::Compressed);
        }

        let length = u32::from_be_bytes(length) as usize;
        let limit = self.message_bytes_max;
        if length > limit {
            return Err(Error::TooLarge { length, limit });
        }
        if rest.len() < length {
            return Ok(None);
        }

        self.buffer.advance(PREFIX_LEN);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

/// Returns whether `headers` contain a status. Fails if that status is not `OK`.
fn check_status(headers: &HeaderMap) -> Result<bool, Error> {
    let Some(status) = headers.get("grpc-status") else {
        return Ok(false);
    };

    let code = status
        .to_str()
        .ok()
        .and_then(|code| code.parse().ok())
        .unwrap_or(code::UNKNOWN);
    if code == code::OK {
        return Ok(true);
    }

    let encoded = headers.get("grpc-message").map(http::HeaderValue::as_bytes);
    let message = percent_decode(encoded.unwrap_or_default())
        .decode_utf8_lossy()
        .into_owned();
    Err(Error::Status { code, message })
}

#[cfg(test)]
mod tests;
