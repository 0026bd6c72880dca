//! Compression of responses (`use-gzip`, `enable-brotli`), as nginx does it.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use brotli::CompressorWriter;
use bytes::Bytes;
use flate2::write::GzEncoder;
use http::header::{self, HeaderValue};
use http::response::Parts;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame};

use super::body::Source;
use crate::routing::defaults::{Compression, Defaults};
use crate::routing::request::Request;

/// Compressed output is buffered up to this size, or until the backend stalls.
const BUFFERED_MAX: usize = 16 << 10;
/// The window of brotli is 2^19 bytes, as in ingress-nginx.
const BROTLI_WINDOW: u32 = 19;
const BROTLI_BUFFER: usize = 4096;

/// Compresses the body if the options apply to the response and the client accepts the encoding. Prefers
/// brotli to gzip.
pub(super) fn compress(
    defaults: &Defaults,
    request: &Request<'_>,
    parts: &mut Parts,
    body: Source,
) -> Source {
    let brotli = defaults.brotli.applies_to(parts, &body);
    let gzip = defaults.gzip.applies_to(parts, &body);
    if !brotli && !gzip {
        return body;
    }

    // Caches must know that the response depends on the client.
    let vary = HeaderValue::from_static("Accept-Encoding");
    parts.headers.append(header::VARY, vary);

    let (coding, encoder) = if brotli && accepts(request, "br") {
        let encoder = CompressorWriter::new(Vec::new(), BROTLI_BUFFER, defaults.brotli.level, BROTLI_WINDOW);
        ("br", Encoder::Brotli(Box::new(encoder)))
    } else if gzip && accepts(request, "gzip") {
        let encoder = GzEncoder::new(Vec::new(), flate2::Compression::new(defaults.gzip.level));
        ("gzip", Encoder::Gzip(Box::new(encoder)))
    } else {
        return body;
    };

    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::ACCEPT_RANGES);
    parts
        .headers
        .insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding));

    // A strong ETag does not apply to the compressed representation.
    let tag = parts.headers.get(header::ETAG).and_then(|tag| tag.to_str().ok());
    if let Some(tag) = tag
        && !tag.starts_with("W/")
        && let Ok(weak) = format!("W/{tag}").parse()
    {
        parts.headers.insert(header::ETAG, weak);
    }

    let compressed = CompressedBody {
        body,
        encoder: Some(encoder),
        is_flushed: true,
    };
    Source::Other(compressed.boxed_unsync())
}

fn accepts(request: &Request<'_>, encoding: &str) -> bool {
    request
        .header("accept-encoding")
        .unwrap_or_default()
        .split(',')
        .map(|coding| coding.split_once(';').unwrap_or((coding, "")))
        .any(|(coding, quality)| coding.trim().eq_ignore_ascii_case(encoding) && !is_zero_quality(quality))
}

fn is_zero_quality(parameter: &str) -> bool {
    let quality = parameter
        .trim()
        .strip_prefix("q=")
        .and_then(|value| value.parse().ok());
    quality == Some(0.0_f32)
}

impl Compression {
    fn applies_to(&self, parts: &Parts, body: &Source) -> bool {
        let headers = &parts.headers;
        let media_type = headers
            .get(header::CONTENT_TYPE)
            .and_then(|value| value.to_str().ok())
            .and_then(|media_type| media_type.split(';').next())
            .unwrap_or_default()
            .trim();

        self.enabled
            && matches!(parts.status.as_u16(), 200 | 403 | 404)
            && !headers.contains_key(header::CONTENT_ENCODING)
            && !body.is_end_stream()
            && body
                .size_hint()
                .exact()
                .is_none_or(|length| length >= self.min_length)
            && self.includes_type(media_type)
    }

    fn includes_type(&self, media_type: &str) -> bool {
        media_type.eq_ignore_ascii_case("text/html")
            || self
                .types
                .iter()
                .any(|listed| listed == "*" || listed.eq_ignore_ascii_case(media_type))
    }
}

enum Encoder {
    Gzip(Box<GzEncoder<Vec<u8>>>),
    Brotli(Box<CompressorWriter<Vec<u8>>>),
}

impl Encoder {
    fn input(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Brotli(encoder) => encoder,
        }
    }

    fn output(&mut self) -> &mut Vec<u8> {
        match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Brotli(encoder) => encoder.get_mut(),
        }
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Brotli(encoder) => encoder.finish(),
        }
    }
}

struct CompressedBody {
    body: Source,
    /// `None` once the stream is finished.
    encoder: Option<Encoder>,
    is_flushed: bool,
}

impl HttpBody for CompressedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = &mut *self;
        loop {
            let Some(encoder) = &mut this.encoder else {
                return Poll::Ready(None);
            };

            match Pin::new(&mut this.body).poll_frame(context) {
                Poll::Ready(Some(frame)) => {
                    if let Some(data) = frame?.data_ref() {
                        encoder.input().write_all(data)?;
                        this.is_flushed = false;
                    }
                    if encoder.output().len() < BUFFERED_MAX {
                        continue;
                    }
                }

                Poll::Ready(None) => {
                    let rest = this.encoder.take().map(Encoder::finish).transpose()?;
                    return Poll::Ready(rest.map(|rest| Ok(Frame::data(rest.into()))));
                }

                Poll::Pending if this.is_flushed => return Poll::Pending,

                // Flush, so that the client receives everything that the backend has sent.
                Poll::Pending => {
                    encoder.input().flush()?;
                    this.is_flushed = true;
                }
            }

            let data = std::mem::take(encoder.output());
            if !data.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(data.into()))));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;
    use http::{HeaderMap, Method, Response};

    use super::*;
    use crate::routing::request::Scheme;

    /// The headers and the body of a response to a client that accepts these codings.
    async fn respond(accept_encoding: &str, media_type: &str, body: &str) -> (HeaderMap, Bytes) {
        let mut headers = HeaderMap::new();
        headers.insert("accept-encoding", accept_encoding.parse().unwrap());
        let request = Request {
            scheme: Scheme::Http,
            method: &Method::GET,
            host: "w.test",
            uri: "/",
            headers: &headers,
            client: [192, 0, 2, 1].into(),
            trusted: false,
            handshake: None,
            id: "",
            entrance: crate::routing::entry_point::EntryPoint::Ingress,
        };

        let response = Response::builder()
            .header("content-type", media_type)
            .header("etag", "\"a\"");
        let (mut parts, ()) = response.body(()).unwrap().into_parts();

        let body = compress(
            &Defaults::parse(&[("use-gzip".to_string(), "true".to_string())].into()),
            &request,
            &mut parts,
            Source::Full(body.to_string().into()),
        );
        (parts.headers, body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn texts_are_compressed_for_clients_that_read_gzip() {
        let text = "text ".repeat(1000);
        let (headers, body) = respond("br, gzip;q=0.5", "application/json; charset=utf-8", &text).await;
        assert_eq!(headers["content-encoding"], "gzip");
        assert_eq!(headers["etag"], "W/\"a\"");

        let mut decoded = String::new();
        GzDecoder::new(&body[..]).read_to_string(&mut decoded).unwrap();
        assert_eq!(decoded, text);
        assert!(body.len() < 1000);

        for (accept_encoding, media_type, body) in [
            ("br", "text/html", text.as_str()),
            ("gzip;q=0", "text/html", &text),
            ("gzip", "image/png", &text),
            ("gzip", "text/html", "short"),
        ] {
            let (headers, sent) = respond(accept_encoding, media_type, body).await;
            assert!(
                !headers.contains_key("content-encoding"),
                "{accept_encoding} {media_type}"
            );
            assert_eq!(sent, body, "{accept_encoding} {media_type}");
        }
    }
}
