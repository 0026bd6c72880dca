//! HTTP/1.1 for stand-ins.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read, Write};

use http::StatusCode;
use httparse::{Header, Status};
use jiff::Timestamp;

use super::event_loop::{Next, Peer, Protocol, Reply};

const HEAD_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
const BODY_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Request<'a> {
    pub(super) method: &'a str,
    /// Path and query, as sent.
    pub(super) target: &'a str,
    pub(super) headers: &'a [Header<'a>],
    pub(super) body: Cow<'a, [u8]>,
    pub(super) peer: &'a Peer,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: StatusCode,
    pub(super) headers: Vec<(Cow<'static, str>, String)>,
    pub(super) body: Body,
}

#[derive(Debug)]
pub(super) enum Body {
    Text(Vec<u8>),
    File(File, u64),
}

pub(super) trait Handler {
    /// The value of the `Server` header.
    fn name(&self) -> &str;
    fn handle(&mut self, request: &Request<'_>) -> Response;
    fn datagram(&mut self, _input: &[u8], _peer: &Peer) -> Vec<u8> {
        Vec::new()
    }
    /// Reloads the configuration, on SIGHUP.
    fn reload(&mut self) {}
}

pub(super) struct Http<H>(pub(super) H);

impl<'a> Request<'a> {
    /// The first value of a header; empty if there is none.
    pub(super) fn header(&self, name: &str) -> Cow<'a, str> {
        header(self.headers, name)
    }

    pub(super) fn path(&self) -> &'a str {
        self.target.split_once('?').map_or(self.target, |(path, _)| path)
    }

    pub(super) fn query(&self) -> &'a str {
        self.target.split_once('?').map_or("", |(_, query)| query)
    }
}

fn header<'a>(headers: &[Header<'a>], name: &str) -> Cow<'a, str> {
    headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case(name))
        .map_or(Cow::Borrowed(""), |header| String::from_utf8_lossy(header.value))
}

impl Response {
    pub(super) fn text(status: StatusCode, content_type: &str, text: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: vec![("Content-Type".into(), content_type.to_string())],
            body: Body::Text(text.into()),
        }
    }

    /// A page like nginx's for this status.
    pub(super) fn page(status: StatusCode, server: &str) -> Self {
        let page = format!(
            "<html>\r\n<head><title>{status}</title></head>\r\n<body>\r\n\
             <center><h1>{status}</h1></center>\r\n\
             <hr><center>{server}</center>\r\n</body>\r\n</html>\r\n"
        );
        Self::text(status, "text/html", page)
    }
}

/// The time in the format of HTTP headers.
pub(super) fn date(time: Timestamp) -> String {
    time.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

/// The properties of a request that affect how the response is sent.
struct Exchange<'a> {
    /// The first line of the request.
    line: String,
    headers: &'a [Header<'a>],
    /// Length of the request.
    consumed: usize,
    /// Whether this is a HEAD request.
    is_head: bool,
    close: bool,
}

enum ParsedBody<'a> {
    /// The body, and its length as it was sent.
    Complete(Cow<'a, [u8]>, usize),
    Incomplete,
    Rejected(StatusCode),
}

impl<H: Handler> Protocol for Http<H> {
    fn next(&mut self, input: &[u8], peer: &Peer) -> Next {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Request::new(&mut headers);
        let length = match head.parse(input) {
            Ok(Status::Complete(length)) => length,
            Ok(Status::Partial) if input.len() < HEAD_MAX => return Next::Incomplete,
            Ok(Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
                return self.reject(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, peer);
            }
            Err(_) => return self.reject(StatusCode::BAD_REQUEST, peer),
        };

        let method = head.method.unwrap_or_default();
        let target = head.path.unwrap_or_default();
        let headers = &*head.headers;
        let (body, body_length) = match parse_body(headers, &input[length..]) {
            ParsedBody::Complete(body, length) => (body, length),
            ParsedBody::Incomplete if header(headers, "Expect").eq_ignore_ascii_case("100-continue") => {
                return Next::Interim(b"HTTP/1.1 100 Continue\r\n\r\n");
            }
            ParsedBody::Incomplete => return Next::Incomplete,
            ParsedBody::Rejected(status) => return self.reject(status, peer),
        };

        let connection = header(headers, "Connection").to_ascii_lowercase();
        let version = head.version.unwrap_or_default();
        let exchange = Exchange {
            line: format!("{method} {target} HTTP/1.{version}"),
            headers,
            consumed: length + body_length,
            is_head: method == "HEAD",
            close: connection.contains("close") || (version == 0 && !connection.contains("keep-alive")),
        };

        let request = Request {
            method,
            target,
            headers,
            body,
            peer,
        };
        let response = self.0.handle(&request);
        self.reply(response, &exchange, peer)
    }

    fn datagram(&mut self, input: &[u8], peer: &Peer) -> Vec<u8> {
        self.0.datagram(input, peer)
    }

    fn reload(&mut self) {
        self.0.reload();
    }
}

impl<H: Handler> Http<H> {
    /// Responds to a malformed request. The input after it cannot be parsed either.
    fn reject(&self, status: StatusCode, peer: &Peer) -> Next {
        let exchange = Exchange {
            line: String::new(),
            headers: &[],
            consumed: usize::MAX,
            is_head: false,
            close: true,
        };
        self.reply(Response::page(status, self.0.name()), &exchange, peer)
    }

    fn reply(&self, response: Response, exchange: &Exchange<'_>, peer: &Peer) -> Next {
        let now = Timestamp::now();
        let length = match &response.body {
            Body::Text(text) => text.len() as u64,
            Body::File(_, length) => *length,
        };

        let mut head = format!(
            "HTTP/1.1 {}\r\nServer: {}\r\nDate: {}\r\n",
            response.status,
            self.0.name(),
            date(now)
        );
        for (name, value) in &response.headers {
            head += &format!("{name}: {value}\r\n");
        }
        let connection = if exchange.close { "close" } else { "keep-alive" };
        head += &format!("Content-Length: {length}\r\nConnection: {connection}\r\n\r\n");

        let mut data = head.into_bytes();
        let mut file = None;
        match response.body {
            _ if exchange.is_head => {}
            Body::Text(text) => data.extend(text),
            Body::File(content, _) => file = Some(content.take(length)),
        }

        let sent = if exchange.is_head { 0 } else { length };
        log(now, exchange, response.status, sent, peer);
        Next::Reply(Reply {
            consumed: exchange.consumed,
            data,
            file,
            close: exchange.close,
        })
    }
}

/// Writes an access log line to standard output, in the format of nginx's image.
fn log(now: Timestamp, exchange: &Exchange<'_>, status: StatusCode, sent: u64, peer: &Peer) {
    // A closed log must not terminate the server.
    _ = writeln!(
        io::stdout(),
        "{} - - [{}] \"{}\" {} {sent} \"{}\" \"{}\" \"{}\"",
        peer.client.ip(),
        now.strftime("%d/%b/%Y:%H:%M:%S +0000"),
        escape_log_text(&exchange.line),
        status.as_u16(),
        log_field(exchange.headers, "Referer"),
        log_field(exchange.headers, "User-Agent"),
        log_field(exchange.headers, "X-Forwarded-For"),
    );
}

fn log_field(headers: &[Header<'_>], name: &str) -> String {
    match &*header(headers, name) {
        "" => "-".to_string(),
        value => escape_log_text(value),
    }
}

/// Escapes characters that could end a field or a line, as nginx does.
fn escape_log_text(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for c in text.chars() {
        if matches!(c, '"' | '\\') || c.is_control() {
            output += &format!("\\x{:02X}", u32::from(c));
        } else {
            output.push(c);
        }
    }

    output
}

fn parse_body<'a>(headers: &[Header<'_>], rest: &'a [u8]) -> ParsedBody<'a> {
    let coding = header(headers, "Transfer-Encoding");
    if coding.eq_ignore_ascii_case("chunked") {
        return parse_chunked(rest);
    } else if !coding.is_empty() {
        return ParsedBody::Rejected(StatusCode::NOT_IMPLEMENTED);
    }

    let length = match &*header(headers, "Content-Length") {
        "" => 0,
        text => match text.parse::<usize>() {
            Ok(length) if length > BODY_MAX => return ParsedBody::Rejected(StatusCode::PAYLOAD_TOO_LARGE),
            Ok(length) => length,
            Err(_) => return ParsedBody::Rejected(StatusCode::BAD_REQUEST),
        },
    };

    match rest.get(..length) {
        Some(body) => ParsedBody::Complete(body.into(), length),
        None => ParsedBody::Incomplete,
    }
}

fn parse_chunked(input: &[u8]) -> ParsedBody<'static> {
    let mut body = Vec::new();
    let mut consumed = 0;
    loop {
        let (size_line, size) = match httparse::parse_chunk_size(&input[consumed..]) {
            Ok(Status::Complete(parsed)) => parsed,
            Ok(Status::Partial) => return ParsedBody::Incomplete,
            Err(_) => return ParsedBody::Rejected(StatusCode::BAD_REQUEST),
        };

        let size = usize::try_from(size).unwrap_or(usize::MAX);
        if size > BODY_MAX - body.len() {
            return ParsedBody::Rejected(StatusCode::PAYLOAD_TOO_LARGE);
        }

        let start = consumed + size_line;
        if size == 0 {
            // Trailers, up to an empty line.
            let rest = &input[start..];
            if rest.starts_with(b"\r\n") {
                return ParsedBody::Complete(body.into(), start + 2);
            }
            return match rest.windows(4).position(|end| end == b"\r\n\r\n") {
                Some(end) => ParsedBody::Complete(body.into(), start + end + 4),
                None if rest.len() > HEAD_MAX => ParsedBody::Rejected(StatusCode::BAD_REQUEST),
                None => ParsedBody::Incomplete,
            };
        }

        match input.get(start..start + size + 2) {
            Some(chunk) => body.extend_from_slice(&chunk[..size]),
            None => return ParsedBody::Incomplete,
        }
        consumed = start + size + 2;
    }
}
