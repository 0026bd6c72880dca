//! Responses that describe the request and the pod, like those of the small servers in tutorials.

use std::fmt::Write as _;

use ::http::StatusCode;
use jiff::Timestamp;

use super::event_loop::Peer;
use super::http::{Handler, Request, Response};

const NAME: &str = "svcnet stand-in";
const TEXT_PLAIN: &str = "text/plain; charset=utf-8";

/// Responds to every request with the same text, so that probes of any path succeed.
pub(super) struct TextHandler {
    text: String,
    /// Whether to substitute `{method}` and similar placeholders.
    is_template: bool,
}

impl TextHandler {
    pub(super) fn template(text: &str) -> Self {
        Self {
            text: text.to_string(),
            is_template: true,
        }
    }

    pub(super) fn text(text: &str) -> Self {
        Self {
            text: format!("{text}\n"),
            is_template: false,
        }
    }

    /// The response of traefik/whoami.
    pub(super) fn whoami(name: Option<&str>) -> Self {
        let mut text = name.map(|name| format!("Name: {name}\n")).unwrap_or_default();
        _ = writeln!(text, "Hostname: {}", hostname());

        for link in nix::ifaddrs::getifaddrs().into_iter().flatten() {
            let Some(address) = link.address else { continue };
            if let Some(v4) = address.as_sockaddr_in() {
                _ = writeln!(text, "IP: {}", v4.ip());
            } else if let Some(v6) = address.as_sockaddr_in6() {
                _ = writeln!(text, "IP: {}", v6.ip());
            }
        }

        text += "RemoteAddr: {client}\n{request}\n";
        Self::template(&text)
    }
}

impl Handler for TextHandler {
    fn name(&self) -> &str {
        NAME
    }

    fn handle(&mut self, request: &Request<'_>) -> Response {
        let text = if self.is_template {
            render_template(&self.text, request)
        } else {
            self.text.clone()
        };
        Response::text(StatusCode::OK, TEXT_PLAIN, text)
    }
}

pub(super) fn hostname() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Substitutes placeholders in a single pass, so that a request cannot inject its own.
fn render_template(template: &str, request: &Request<'_>) -> String {
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('{') {
        text += before;
        let placeholder = after
            .split_once('}')
            .and_then(|(name, after)| Some((value(name, request)?, after)));
        match placeholder {
            Some((value, after)) => {
                text += &value;
                rest = after;
            }
            None => {
                text.push('{');
                rest = after;
            }
        }
    }

    text + rest
}

fn value(name: &str, request: &Request<'_>) -> Option<String> {
    Some(match name {
        "client" => request.peer.client.to_string(),
        "client_ip" => request.peer.client.ip().to_string(),
        "method" => request.method.to_string(),
        "uri" => request.target.to_string(),
        "path" => request.path().to_string(),
        "query" => request.query().to_string(),
        "request" => {
            let lines = headers(request, |name, value| {
                format!("{}: {value}\n", canonical_header_name(name))
            });
            format!("{} {} HTTP/1.1\n{lines}", request.method, request.target)
        }
        "headers" => headers(request, |name, value| {
            format!("\t{}={value}\n", name.to_ascii_lowercase())
        }),
        "body" => match &*request.body {
            [] => "-no body in request-".to_string(),
            body => String::from_utf8_lossy(body).into_owned(),
        },
        _ => return None,
    })
}

fn headers(request: &Request<'_>, line: impl Fn(&str, &str) -> String) -> String {
    request
        .headers
        .iter()
        .map(|header| line(header.name, &String::from_utf8_lossy(header.value)))
        .collect()
}

/// Canonicalizes a header name as Go does, as in `User-Agent`.
fn canonical_header_name(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    let mut after_dash = true;
    for c in name.chars() {
        if after_dash {
            text.push(c.to_ascii_uppercase());
        } else {
            text.push(c.to_ascii_lowercase());
        }
        after_dash = c == '-';
    }

    text
}

/// The decoded value of a query parameter; empty if it is missing.
fn query_parameter(request: &Request<'_>, name: &str) -> String {
    let value = request
        .query()
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .find(|(key, _)| *key == name)
        .map_or("", |(_, value)| value)
        .replace('+', " ");

    percent_encoding::percent_decode_str(&value)
        .decode_utf8_lossy()
        .into_owned()
}

/// `agnhost netexec`, with which Kubernetes tests its networks and begins its tutorial.
pub(super) struct Agnhost {
    hostname: String,
}

impl Agnhost {
    pub(super) fn new() -> Self {
        Self { hostname: hostname() }
    }
}

impl Handler for Agnhost {
    fn name(&self) -> &str {
        NAME
    }

    fn handle(&mut self, request: &Request<'_>) -> Response {
        let text = match request.path() {
            "/" => format!("NOW: {}\n", Timestamp::now()),
            "/hostname" | "/hostName" => self.hostname.clone(),
            "/clientip" => request.peer.client.to_string(),
            "/echo" => query_parameter(request, "msg"),
            "/header" => request.header(&query_parameter(request, "key")).into_owned(),
            "/healthz" => String::new(),
            path => {
                let text = format!(
                    "{path}: the lab's agnhost only supports /, /hostname, /clientip, /echo, /header and \
                     /healthz\n"
                );
                return Response::text(StatusCode::NOT_FOUND, TEXT_PLAIN, text);
            }
        };

        Response::text(StatusCode::OK, TEXT_PLAIN, text)
    }

    fn datagram(&mut self, input: &[u8], peer: &Peer) -> Vec<u8> {
        let word = String::from_utf8_lossy(input);
        match word.trim() {
            "hostname" => self.hostname.clone().into_bytes(),
            "clientip" => peer.client.to_string().into_bytes(),
            word => word.strip_prefix("echo ").unwrap_or_default().as_bytes().to_vec(),
        }
    }
}
