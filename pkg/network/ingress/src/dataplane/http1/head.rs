//! Parses the heads of requests and responses.

use std::mem::MaybeUninit;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri, Version, request};
use httparse::{Error, Header, Status};
use hyper::ext::ReasonPhrase;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use super::{FIELDS_MAX, Framing, HEAD_MAX, HeaderCase};

/// Longer request lines are rejected before they are complete. The limit for the URI itself is in
/// `dataplane::head`.
const LINE_MAX: usize = 9 << 10;

#[derive(Debug)]
pub(super) struct RequestHead {
    pub(super) parts: request::Parts,
    pub(super) case: HeaderCase,
    pub(super) framing: Framing,
    /// The client wants to send more requests on this connection.
    pub(super) persistent: bool,
    /// The client waits for `100 Continue` before sending the body.
    pub(super) expects_continue: bool,
}

#[derive(Debug)]
pub(super) struct ResponseHead {
    pub(super) response: Response<()>,
    pub(super) case: HeaderCase,
    pub(super) framing: Framing,
    pub(super) persistent: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("invalid response header")]
    Head,
    #[error("the response header is too large")]
    TooLarge,
    #[error("invalid response length")]
    Framing,
    #[error("the backend speaks TLS, but got plain HTTP")]
    Tls,
    #[error("the backend speaks HTTP/2, but got HTTP/1.1")]
    Http2,
}

/// Parses and consumes a request head once it is complete. `searched` is the number of bytes already searched
/// for its end.
#[inline(never)] // The fields take 32 kB of stack, which the caller would probe in every poll.
pub(super) fn request(
    received: &mut BytesMut,
    searched: &mut usize,
) -> Result<Option<RequestHead>, StatusCode> {
    let mut fields = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut parsed = httparse::Request::new(&mut []);

    // The closure must capture references, because `parsed` is read afterwards and points into `fields`.
    let target = &mut parsed;
    let fields = &mut fields;
    let head_length = parse_if_complete(received, searched, move |bytes| {
        target.parse_with_uninit_headers(bytes, fields)
    });

    let length = match head_length {
        Ok(Some(length)) => length,
        Ok(None) if received.len() > LINE_MAX && !received[..LINE_MAX].contains(&b'\n') => {
            return Err(StatusCode::URI_TOO_LONG);
        }
        Ok(None) => return Ok(None),
        Err(ParseError::TooLarge) => return Err(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE),
        Err(_) => return Err(StatusCode::BAD_REQUEST),
    };

    let start = received.as_ptr() as usize;
    let method = Method::from_bytes(parsed.method.unwrap_or_default().as_bytes());
    let uri = span(start, parsed.path.unwrap_or_default().as_bytes());
    let version = version(parsed.version);
    let spans = spans(start, parsed.headers);

    let head = received.split_to(length).freeze();
    *searched = 0;

    let (mut parts, ()) = Request::new(()).into_parts();
    parts.method = method.map_err(|_| StatusCode::BAD_REQUEST)?;
    parts.uri = Uri::from_maybe_shared(head.slice(uri.clone())).or_else(|_| escaped_uri(&head[uri]))?;
    parts.version = version;
    parts.headers = headers(&head, &spans).map_err(|_| StatusCode::BAD_REQUEST)?;

    let expects_continue = parts
        .headers
        .get(header::EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    Ok(Some(RequestHead {
        framing: request_framing(&parts.headers, version)?,
        persistent: is_persistent(&parts.headers, version),
        expects_continue: expects_continue && version == Version::HTTP_11,
        parts,
        case: HeaderCase::of(head),
    }))
}

/// Escapes the characters that nginx accepts but `Uri` does not. Scripts and devices send JSON in queries.
#[cold]
fn escaped_uri(raw: &[u8]) -> Result<Uri, StatusCode> {
    const REJECTED: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');
    Uri::try_from(percent_encode(raw, REJECTED).to_string()).map_err(|_| StatusCode::BAD_REQUEST)
}

/// Parses and consumes a response head once it is complete. `method` is the method of the request.
#[inline(never)] // As for `request`.
pub(super) fn response(
    received: &mut BytesMut,
    searched: &mut usize,
    method: &Method,
) -> Result<Option<ResponseHead>, ParseError> {
    let mut fields = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut parsed = httparse::Response::new(&mut []);
    let config = httparse::ParserConfig::default();

    // The closure must capture references, because `parsed` is read afterwards and points into `fields`.
    let target = &mut parsed;
    let fields = &mut fields;
    let head_length = parse_if_complete(received, searched, move |bytes| {
        config.parse_response_with_uninit_headers(target, bytes, fields)
    });

    let Some(length) = head_length? else {
        return Ok(None);
    };

    let start = received.as_ptr() as usize;
    let status = parsed
        .code
        .and_then(|code| StatusCode::from_u16(code).ok())
        .ok_or(ParseError::Head)?;
    let version = version(parsed.version);
    let reason = parsed
        .reason
        .filter(|reason| !reason.is_empty() && Some(*reason) != status.canonical_reason())
        .and_then(|reason| ReasonPhrase::try_from(reason.as_bytes()).ok());
    let spans = spans(start, parsed.headers);

    let head = received.split_to(length).freeze();
    *searched = 0;

    let mut response = Response::new(());
    *response.status_mut() = status;
    *response.headers_mut() = headers(&head, &spans)?;
    if let Some(reason) = reason {
        response.extensions_mut().insert(reason);
    }

    // `Transfer-Encoding` overrides `Content-Length`.
    let mut has_both = false;
    if response.headers().contains_key(header::TRANSFER_ENCODING) {
        has_both = response.headers_mut().remove(header::CONTENT_LENGTH).is_some();
    }

    let head = ResponseHead {
        framing: response_framing(response.headers(), version, status, method)?,
        // With both fields the framing is ambiguous, so data after this response cannot be trusted.
        persistent: is_persistent(response.headers(), version) && !has_both,
        response,
        case: HeaderCase::of(head),
    };
    Ok(Some(head))
}

/// The length of a complete head. Parses only when its end may have arrived.
fn parse_if_complete<'b>(
    received: &'b BytesMut,
    searched: &mut usize,
    parse: impl FnOnce(&'b [u8]) -> httparse::Result<usize>,
) -> Result<Option<usize>, ParseError> {
    let unseen = &received[searched.saturating_sub(2)..];
    let may_end = *searched == 0
        || unseen.windows(2).any(|end| end == b"\n\n")
        || unseen.windows(3).any(|end| end == b"\n\r\n");
    let parsed = if may_end {
        parse(received)
    } else {
        Ok(Status::Partial)
    };

    match parsed {
        Ok(Status::Complete(length)) if length <= HEAD_MAX => Ok(Some(length)),
        Ok(Status::Partial) if received.len() < HEAD_MAX => {
            *searched = received.len();
            Ok(None)
        }
        Ok(_) | Err(Error::TooManyHeaders) => Err(ParseError::TooLarge),
        Err(_) => Err(match received[..] {
            // A record with an alert, and a SETTINGS frame.
            [0x15, 3, ..] => ParseError::Tls,
            [0, 0, _, 4, ..] => ParseError::Http2,
            _ => ParseError::Head,
        }),
    }
}

fn version(minor: Option<u8>) -> Version {
    if minor == Some(0) {
        Version::HTTP_10
    } else {
        Version::HTTP_11
    }
}

/// The position of parsed text in the buffer that starts at this address.
fn span(start: usize, text: &[u8]) -> Range<usize> {
    let at = (text.as_ptr() as usize).wrapping_sub(start);
    at..at.wrapping_add(text.len())
}

/// The position of a header field in the head's buffer.
struct FieldSpan {
    name: Range<usize>,
    value: Range<usize>,
}

fn spans(start: usize, fields: &[Header<'_>]) -> Vec<FieldSpan> {
    fields
        .iter()
        .map(|field| FieldSpan {
            name: span(start, field.name.as_bytes()),
            value: span(start, field.value),
        })
        .collect()
}

/// Builds the header map. Values share the head's buffer, which [`HeaderCase`] relies on; names are copied
/// unless they are standard ones.
fn headers(head: &Bytes, spans: &[FieldSpan]) -> Result<HeaderMap, ParseError> {
    let mut headers = HeaderMap::with_capacity(spans.len());
    for FieldSpan { name, value } in spans {
        let name = HeaderName::from_bytes(&head[name.clone()]).map_err(|_| ParseError::Head)?;
        let value =
            HeaderValue::from_maybe_shared(head.slice(value.clone())).map_err(|_| ParseError::Head)?;
        headers.append(name, value);
    }
    Ok(headers)
}

fn request_framing(headers: &HeaderMap, version: Version) -> Result<Framing, StatusCode> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    let coding = codings.next();
    let length = lengths.next();
    if codings.next().is_some() || lengths.next().is_some() {
        return Err(StatusCode::BAD_REQUEST);
    }

    match (coding, length) {
        (None, None) => Ok(Framing::Length(0)),
        (None, Some(length)) => parse_length(length.as_bytes())
            .map(Framing::Length)
            .ok_or(StatusCode::BAD_REQUEST),
        (Some(coding), None) if version == Version::HTTP_11 => {
            if coding.as_bytes().eq_ignore_ascii_case(b"chunked") {
                Ok(Framing::Chunked)
            } else {
                Err(StatusCode::NOT_IMPLEMENTED)
            }
        }
        _ => Err(StatusCode::BAD_REQUEST),
    }
}

fn response_framing(
    headers: &HeaderMap,
    version: Version,
    status: StatusCode,
    method: &Method,
) -> Result<Framing, ParseError> {
    let bodiless = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED];
    if *method == Method::HEAD || status.is_informational() || bodiless.contains(&status) {
        return Ok(Framing::Length(0));
    }

    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    match (codings.next(), codings.next()) {
        (None, _) => {}
        (Some(coding), None)
            if version == Version::HTTP_11 && coding.as_bytes().eq_ignore_ascii_case(b"chunked") =>
        {
            return Ok(Framing::Chunked);
        }
        _ => return Err(ParseError::Framing),
    }

    // Some servers repeat the same length.
    let mut lengths = headers
        .get_all(header::CONTENT_LENGTH)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let Some(first) = lengths.next() else {
        return Ok(Framing::UntilClose);
    };

    let length = parse_length(first.trim_ascii()).ok_or(ParseError::Framing)?;
    if lengths.any(|other| parse_length(other.trim_ascii()) != Some(length)) {
        return Err(ParseError::Framing);
    }

    Ok(Framing::Length(length))
}

/// Parses a content length. Checks the digits first, because `parse` would accept a sign.
fn parse_length(text: &[u8]) -> Option<u64> {
    if !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Whether the connection stays open. `close` takes precedence in every version (RFC 9112, section 9.3).
fn is_persistent(headers: &HeaderMap, version: Version) -> bool {
    if has_option(headers, "close") {
        return false;
    }
    version == Version::HTTP_11 || has_option(headers, "keep-alive")
}

/// Whether `Connection` contains this option.
pub(super) fn has_option(headers: &HeaderMap, option: &str) -> bool {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .any(|listed| listed.trim_ascii().eq_ignore_ascii_case(option.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a head that arrives `step` bytes at a time.
    fn read(text: &str, step: usize) -> Result<RequestHead, u16> {
        let mut received = BytesMut::new();
        let mut searched = 0;

        for part in text.as_bytes().chunks(step) {
            received.extend_from_slice(part);
            if let Some(head) = request(&mut received, &mut searched).map_err(|status| status.as_u16())? {
                return Ok(head);
            }
        }

        panic!("the head is incomplete: {text:.100}")
    }

    fn framing(fields: &str) -> Result<Framing, u16> {
        let text = format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n");
        let once = read(&text, text.len()).map(|head| head.framing);
        let bytewise = read(&text, 1).map(|head| head.framing);
        assert_eq!(once, bytewise, "{fields}");

        once
    }

    #[test]
    fn a_body_has_one_length() {
        assert_eq!(framing("X: a"), Ok(Framing::Length(0)));
        assert_eq!(framing("Content-Length: 05"), Ok(Framing::Length(5)));
        assert_eq!(framing("Transfer-Encoding: Chunked"), Ok(Framing::Chunked));

        for invalid in [
            "Content-Length: 1\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked\r\nContent-Length: 1",
            "Content-Length: 1\r\nContent-Length: 1",
            "Content-Length: 1, 1",
            "Content-Length: +1",
            "Content-Length: -1",
            "Content-Length: 0x1",
            "Content-Length: 1 1",
            "Content-Length:",
            "Content-Length: 18446744073709551616",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity",
        ] {
            assert_eq!(framing(invalid), Err(400), "{invalid}");
        }

        for unknown in [
            "gzip",
            "gzip, chunked",
            "chunked, identity",
            "identity",
            "xchunked",
            "\"chunked\"",
            "\u{b}chunked",
            "",
        ] {
            let status = framing(&format!("Transfer-Encoding: {unknown}"));
            assert!(matches!(status, Err(400 | 501)), "{unknown}: {status:?}");
        }

        assert_eq!(framing("Transfer-Encoding: gzip"), Err(501));

        let http_10 = "POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n";
        assert_eq!(read(http_10, 100).map(|head| head.framing), Err(400));
    }

    #[test]
    fn fields_that_servers_read_differently_are_refused() {
        for invalid in [
            "X : a",
            "X\t: a",
            " X: a",
            "X: a\r\n b",
            "X: a\r\n\tb",
            "X: a\rY: b",
            "X: a\0",
            "X: a\u{1}",
            "X",
            ": a",
            "X\0: a",
            "Content-Length\u{a0}: 1",
            "\"X\": a",
        ] {
            assert_eq!(framing(invalid), Err(400), "{invalid:?}");
        }
    }

    #[test]
    fn lines_and_heads_have_limits() {
        let line = "a".repeat(10_000);
        let field = "a".repeat(70_000);

        for step in [1000, 100_000] {
            assert_eq!(read(&format!("GET /{line}"), step).map(|_| ()), Err(414));
            assert_eq!(
                read(&format!("GET / HTTP/1.1\r\nX: {field}"), step).map(|_| ()),
                Err(431)
            );
        }

        let fields = "X: a\r\n".repeat(1001);
        assert_eq!(
            read(&format!("GET / HTTP/1.1\r\n{fields}\r\n"), 10_000).map(|_| ()),
            Err(431)
        );

        for invalid in [
            "GET /\r\n\r\n",
            "GET  / HTTP/1.1\r\n\r\n",
            "GET / HTTP/1.1 \r\n\r\n",
            "GET / HTTP/2.0\r\n\r\n",
            "GET /a b HTTP/1.1\r\n\r\n",
            "G\0T / HTTP/1.1\r\n\r\n",
            "GET /\r HTTP/1.1\r\n\r\n",
        ] {
            assert_eq!(read(invalid, 100).map(|_| ()), Err(400), "{invalid:?}");
        }
    }

    fn is_kept_alive(head: &str) -> bool {
        read(&format!("{head}\r\n\r\n"), 100).unwrap().persistent
    }

    #[test]
    fn connections_persist_as_agreed() {
        assert!(is_kept_alive("GET / HTTP/1.1"));
        assert!(!is_kept_alive("GET / HTTP/1.1\r\nConnection: x, Close"));
        assert!(!is_kept_alive("GET / HTTP/1.0"));
        assert!(is_kept_alive("GET / HTTP/1.0\r\nConnection: keep-alive"));
    }

    #[test]
    fn close_overrides_keep_alive() {
        for fields in [
            "Connection: keep-alive, close",
            "Connection: close\r\nConnection: keep-alive",
        ] {
            assert!(!is_kept_alive(&format!("GET / HTTP/1.0\r\n{fields}")), "{fields}");

            let text = format!("HTTP/1.0 200 OK\r\nContent-Length: 0\r\n{fields}");
            let head = parse_response(&text, &Method::GET).unwrap();
            assert!(!head.persistent, "{fields}");
        }
    }

    fn parse_response(text: &str, method: &Method) -> Result<ResponseHead, ParseError> {
        let mut received = BytesMut::from(format!("{text}\r\n\r\n").as_bytes());
        let head = response(&mut received, &mut 0, method)?;
        Ok(head.expect("the head is complete"))
    }

    fn response_error(text: &str) -> ParseError {
        parse_response(text, &Method::GET).unwrap_err()
    }

    #[test]
    fn responses_end_as_the_request_and_status_say() {
        let ambiguous = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 3";
        for (text, framing, persistent) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 3", Framing::Length(3), true),
            (
                "HTTP/1.1 200 OK\r\nContent-Length: 3, 3",
                Framing::Length(3),
                true,
            ),
            ("HTTP/1.1 200 OK", Framing::UntilClose, true),
            ("HTTP/1.0 200 OK\r\nContent-Length: 3", Framing::Length(3), false),
            ("HTTP/1.1 304 X\r\nContent-Length: 3", Framing::Length(0), true),
            (
                "HTTP/1.1 204\r\nTransfer-Encoding: chunked",
                Framing::Length(0),
                true,
            ),
            (ambiguous, Framing::Chunked, false),
        ] {
            let head = parse_response(text, &Method::GET).unwrap();
            assert_eq!(head.framing, framing, "{text}");
            assert_eq!(head.persistent, persistent, "{text}");
        }

        let head = parse_response(ambiguous, &Method::HEAD).unwrap();
        assert_eq!(head.framing, Framing::Length(0));
        assert!(!head.persistent);

        for invalid in [
            "Content-Length: 3\r\nContent-Length: 4",
            "Content-Length: x",
            "Transfer-Encoding: gzip, chunked",
        ] {
            assert_eq!(
                response_error(&format!("HTTP/1.1 200 OK\r\n{invalid}")),
                ParseError::Framing,
                "{invalid}"
            );
        }

        assert_eq!(response_error("HTTP/1.1 99 X"), ParseError::Head);
        assert_eq!(response_error("HELLO"), ParseError::Head);
    }
}
