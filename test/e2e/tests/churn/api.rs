//! API access without a process per request: `kubectl proxy` handles TLS.

use std::io::{self, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::Value;
use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;

const PROXY: &str = "127.0.0.1:8001";
const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const APPLY_PATCH: &str = "application/apply-patch+yaml";
pub(crate) const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(crate) const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// A connection to the lab's API, closed when dropped.
pub(crate) struct Api {
    proxy: Child,
    server: NetNs,
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: String,
}

impl Response {
    fn parse(text: &str) -> Option<Self> {
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some(Self {
            status: head.split(' ').nth(1)?.parse().ok()?,
            body: body.to_string(),
        })
    }

    /// The body, if the request has succeeded.
    fn json(&self) -> Result<Value> {
        ensure!((200..300).contains(&self.status), "{} {}", self.status, self.body);
        serde_json::from_str(&self.body).with_context(|| format!("parsing {}", self.body))
    }
}

impl Api {
    pub(crate) fn connect(lab: &Lab) -> Self {
        let proxy = lab
            .exec_command("n1", &["kubectl", "proxy", "--port=8001"])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let api = Self {
            proxy,
            server: NetNs::open(&lab.namespace("n1")).unwrap(),
        };

        until("kubectl proxy answers", || {
            api.try_request(&Method::GET, "/api", "").ok()
        });
        api
    }

    /// An object or a list.
    pub(crate) fn get(&self, path: &str) -> Value {
        self.request(&Method::GET, path, "")
    }

    /// Server-side apply: creates or replaces the object.
    pub(crate) fn apply(&self, collection: &str, object: &Value) {
        let name = object["metadata"]["name"].as_str().unwrap();
        let path = format!("{collection}/{name}?fieldManager=test&force=true");
        self.request(&Method::PATCH, &path, &object.to_string());
    }

    /// Deletes the object if it exists.
    pub(crate) fn delete(&self, collection: &str, name: &str) {
        let path = format!("{collection}/{name}");
        let response = self
            .exchange(&Method::DELETE, &path, APPLY_PATCH, "")
            .expect(&path);
        if response.status != 404 {
            response.json().expect(&path);
        }
    }

    fn request(&self, method: &Method, path: &str, body: &str) -> Value {
        self.try_request(method, path, body)
            .unwrap_or_else(|error| panic!("{method} {path} {body}: {error:#}"))
    }

    fn try_request(&self, method: &Method, path: &str, body: &str) -> Result<Value> {
        self.exchange(method, path, APPLY_PATCH, body)?.json()
    }

    /// Sends JSON, or no body for null. A PATCH is a merge patch.
    pub(crate) fn send_json(&self, method: &Method, path: &str, body: &Value) -> Response {
        let media_type = if *method == Method::PATCH {
            MERGE_PATCH
        } else {
            JSON
        };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.exchange(method, path, media_type, &body).expect(path)
    }

    /// Uses HTTP/1.0, so that the body of the response is not chunked.
    fn exchange(&self, method: &Method, path: &str, media_type: &str, body: &str) -> Result<Response> {
        let mut stream = self.server.run(|| TcpStream::connect(PROXY)).unwrap()?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        write!(
            stream,
            "{method} {path} HTTP/1.0\r\nHost: {PROXY}\r\nContent-Type: {media_type}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        )?;

        let text = io::read_to_string(stream)?;
        Response::parse(&text).with_context(|| format!("not an HTTP response: {text:?}"))
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        let _ = self.proxy.kill();
        let _ = self.proxy.wait();
    }
}
