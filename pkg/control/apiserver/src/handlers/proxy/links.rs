//! Rewrites a backend's redirects and the links of its HTML pages, so that they point through the proxy. The
//! rules are those of k8s.io/apimachinery, pkg/util/proxy/transport.go.
//!
//! Unlike kube-apiserver, which buffers the page, this streams it with bounded memory. Compressed pages are
//! forwarded uncompressed.

use std::io::{self, Write};

use axum::body::Body;
use axum::response::Response;
use bytes::{Buf as _, Bytes};
use flate2::write::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use futures::StreamExt as _;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderValue, StatusCode};

use super::html::HtmlRewriter;

/// Maximum number of uncompressed bytes that are rewritten in one step.
const STEP_MAX: usize = 32 << 10;

/// Maps the URLs of a backend to those of its proxy.
#[derive(Debug, Clone)]
pub(super) struct Links {
    /// The path of the subresource `proxy`, without a trailing slash.
    pub(super) prefix: String,
    /// The backend's address and port.
    pub(super) backend: String,
    /// The `Host` that the client sent.
    pub(super) host: String,
}

impl Links {
    /// Returns the URL through the proxy, or `None` for relative URLs and those of other hosts.
    pub(super) fn rewrite(&self, url: &str) -> Option<String> {
        let (scheme, rest) = match url.split_once(':') {
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            _ => ("", url),
        };
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len())),
            None if scheme.is_empty() => ("", rest),
            None => return None,
        };
        if !path.starts_with('/') {
            return None;
        }

        let default_port = if scheme.eq_ignore_ascii_case("https") {
            443
        } else {
            80
        };
        let is_backend = authority == self.backend || format!("{authority}:{default_port}") == self.backend;

        let origin = match authority {
            "" => "",
            _ if authority == self.host => &url[..url.len() - path.len()],
            _ if is_backend => "",
            _ => return None,
        };

        let prefix = if path.starts_with(&self.prefix) {
            ""
        } else {
            &self.prefix
        };
        Some(format!("{origin}{prefix}{path}"))
    }

    /// Rewrites the `Location` of a response, or else its body if that is a complete HTML page.
    pub(super) fn apply(self, mut response: Response) -> Response {
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let headers = response.headers_mut();
        if let Some(location) = headers.get(LOCATION) {
            let rewritten = location.to_str().ok().and_then(|url| self.rewrite(url));
            if let Some(Ok(location)) = rewritten.map(|url| HeaderValue::from_bytes(url.as_bytes())) {
                headers.insert(LOCATION, location);
            }
            return response;
        }

        let media = headers
            .get(CONTENT_TYPE)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.split(';').next());
        if is_partial || !media.is_some_and(|media| media.trim().eq_ignore_ascii_case("text/html")) {
            return response;
        }

        let encoding = match headers.get(CONTENT_ENCODING).map(HeaderValue::as_bytes) {
            None | Some(b"identity") => Encoding::Identity,
            Some(b"gzip") => Encoding::Gzip,
            Some(b"deflate") => Encoding::Deflate,
            Some(_) => return response,
        };

        headers.remove(CONTENT_LENGTH);
        headers.remove(CONTENT_ENCODING);
        response.map(|body| {
            let page = Page {
                body: body.into_data_stream(),
                input: Bytes::new(),
                encoding,
                decoder: None,
                rewriter: Some(HtmlRewriter::new(self)),
            };
            Body::from_stream(futures::stream::try_unfold(page, Page::next))
        })
    }
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

#[derive(Debug, Clone, Copy)]
enum Encoding {
    Identity,
    Gzip,
    Deflate,
}

/// Decodes a `Content-Encoding` into a buffer.
enum Decoder {
    Identity,
    Gzip(MultiGzDecoder<Vec<u8>>),
    Zlib(ZlibDecoder<Vec<u8>>),
    RawDeflate(DeflateDecoder<Vec<u8>>),
}

impl Decoder {
    fn new(encoding: Encoding, first_byte: u8) -> Self {
        match encoding {
            Encoding::Identity => Self::Identity,
            Encoding::Gzip => Self::Gzip(MultiGzDecoder::new(Vec::new())),
            // `deflate` means zlib (RFC 9110, section 8.4.1.2), but some servers omit its header.
            Encoding::Deflate if first_byte & 0x0f == 8 => Self::Zlib(ZlibDecoder::new(Vec::new())),
            Encoding::Deflate => Self::RawDeflate(DeflateDecoder::new(Vec::new())),
        }
    }

    /// Consumes the start of the input. One `write` fills the decoder's own buffer at most once, which bounds
    /// the output.
    fn step(&mut self, input: &mut Bytes) -> io::Result<Bytes> {
        let output = match self {
            Self::Identity => return Ok(input.split_to(input.len().min(STEP_MAX))),
            Self::Gzip(decoder) => {
                decode_chunk(decoder, input)?;
                decoder.get_mut()
            }
            Self::Zlib(decoder) => {
                decode_chunk(decoder, input)?;
                decoder.get_mut()
            }
            Self::RawDeflate(decoder) => {
                decode_chunk(decoder, input)?;
                decoder.get_mut()
            }
        };
        Ok(std::mem::take(output).into())
    }

    /// Returns the remaining output.
    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Identity => Ok(Vec::new()),
            Self::Gzip(decoder) => decoder.finish(),
            Self::Zlib(decoder) => decoder.finish(),
            Self::RawDeflate(decoder) => decoder.finish(),
        }
    }
}

fn decode_chunk(decoder: &mut dyn Write, input: &mut Bytes) -> io::Result<()> {
    match decoder.write(input)? {
        // Discard data after the end of the compressed stream.
        0 => input.clear(),
        consumed => input.advance(consumed),
    }
    decoder.flush()
}

/// An HTML page in transit.
struct Page {
    body: axum::body::BodyDataStream,
    /// The bytes that were received, but not decoded yet.
    input: Bytes,
    encoding: Encoding,
    /// `None` before the first byte.
    decoder: Option<Decoder>,
    /// `None` after the last byte.
    rewriter: Option<HtmlRewriter>,
}

impl Page {
    async fn next(mut self) -> io::Result<Option<(Vec<u8>, Self)>> {
        let mut output = Vec::new();
        while output.is_empty()
            && let Some(rewriter) = &mut self.rewriter
        {
            tokio::task::consume_budget().await;

            if let Some(&first) = self.input.first() {
                let decoder = self
                    .decoder
                    .get_or_insert_with(|| Decoder::new(self.encoding, first));
                let decoded = decoder.step(&mut self.input)?;
                rewriter.write(&decoded, &mut output);
            } else if let Some(chunk) = self.body.next().await {
                self.input = chunk.map_err(io::Error::other)?;
            } else {
                let rest = self.decoder.take().map(Decoder::finish).transpose()?;
                rewriter.write(&rest.unwrap_or_default(), &mut output);
                rewriter.flush_link(&mut output);
                self.rewriter = None;
            }
        }

        if output.is_empty() {
            return Ok(None);
        }
        Ok(Some((output, self)))
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;

    fn links() -> Links {
        Links {
            prefix: "/p/proxy".to_string(),
            backend: "10.244.1.2:80".to_string(),
            host: "localhost:8001".to_string(),
        }
    }

    #[test]
    fn only_absolute_urls_of_the_backend_are_rewritten() {
        for (url, expected) in [
            ("/", Some("/p/proxy/")),
            ("/a/?b=http://c#d", Some("/p/proxy/a/?b=http://c#d")),
            ("/p/proxy/a", Some("/p/proxy/a")),
            ("http://10.244.1.2:80/a", Some("/p/proxy/a")),
            ("http://10.244.1.2/a", Some("/p/proxy/a")),
            ("//10.244.1.2:80/a", Some("/p/proxy/a")),
            ("http://localhost:8001/a", Some("http://localhost:8001/p/proxy/a")),
            ("https://10.244.1.2/a", None),
            ("http://10.244.1.2:8080/a", None),
            ("//example.com/a", None),
            ("a/b", None),
            ("?a=/b", None),
            ("mailto:a@example.com", None),
            ("", None),
        ] {
            assert_eq!(links().rewrite(url).as_deref(), expected, "{url}");
        }
    }

    #[tokio::test]
    async fn compressed_pages_are_rewritten_in_bounded_steps() {
        let filler = " ".repeat(1 << 20);
        let page = format!("{filler}<a href=\"/a\">");
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        let mut zlib = ZlibEncoder::new(Vec::new(), Compression::default());
        let mut raw = DeflateEncoder::new(Vec::new(), Compression::default());
        for encoder in [&mut gzip as &mut dyn Write, &mut zlib, &mut raw] {
            encoder.write_all(page.as_bytes()).unwrap();
        }

        for (encoding, body) in [
            ("gzip", gzip.finish().unwrap()),
            ("deflate", zlib.finish().unwrap()),
            ("deflate", raw.finish().unwrap()),
            ("identity", page.into_bytes()),
        ] {
            let response = Response::builder()
                .header(CONTENT_TYPE, "text/html; charset=utf-8")
                .header(CONTENT_ENCODING, encoding)
                .header(CONTENT_LENGTH, body.len());
            let (head, body) = links()
                .apply(response.body(Body::from(body)).unwrap())
                .into_parts();
            assert_eq!(head.headers.keys().collect::<Vec<_>>(), [CONTENT_TYPE]);

            let chunks: Vec<Bytes> = body.into_data_stream().map(Result::unwrap).collect().await;
            assert!(
                chunks.iter().all(|chunk| chunk.len() <= 4 * STEP_MAX),
                "{encoding}"
            );
            let page = String::from_utf8(chunks.concat()).unwrap();
            assert_eq!(
                page.strip_prefix(&filler),
                Some("<a href=\"/p/proxy/a\">"),
                "{encoding}"
            );
        }
    }
}
