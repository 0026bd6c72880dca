//! API access without a process per request: `kubectl proxy` handles TLS.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::Value;
use svcnet_e2e::{Lab, until};
use svcnet_netlink::netns::NetNs;

const PROXY: &str = "127.0.0.1:8001";
pub(crate) const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(crate) const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// A connection to the lab's API, closed when dropped.
pub(crate) struct Api {
    proxy: Child,
    server: NetNs,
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
            api.try_request("GET", "/api", "").ok()
        });
        api
    }

    /// An object or a list.
    pub(crate) fn get(&self, path: &str) -> Value {
        self.request("GET", path, "")
    }

    /// Server-side apply: creates or replaces the object.
    pub(crate) fn apply(&self, collection: &str, object: &Value) {
        let name = object["metadata"]["name"].as_str().unwrap();
        let path = format!("{collection}/{name}?fieldManager=test&force=true");
        self.request("PATCH", &path, &object.to_string());
    }

    /// Deletes the object if it exists.
    pub(crate) fn delete(&self, collection: &str, name: &str) {
        match self.try_request("DELETE", &format!("{collection}/{name}"), "") {
            Ok(_) => {}
            Err(response) => assert!(response.contains(" 404 "), "{response}"),
        }
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Value {
        self.try_request(method, path, body)
            .unwrap_or_else(|response| panic!("{method} {path} {body}: {response}"))
    }

    /// Sends JSON, or no body for null. A PATCH is a merge patch. Returns the status code and the body.
    pub(crate) fn send_json(&self, method: &str, path: &str, body: &Value) -> (u16, String) {
        let media_subtype = if method == "PATCH" {
            "merge-patch+json"
        } else {
            "json"
        };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let response = self.exchange(method, path, media_subtype, &body).expect(path);
        let (head, body) = response.split_once("\r\n\r\n").expect(path);
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_string())
    }

    /// Returns the whole response. HTTP/1.0, so that the body is not chunked.
    fn exchange(&self, method: &str, path: &str, media_subtype: &str, body: &str) -> std::io::Result<String> {
        let exchange = || {
            let mut stream = TcpStream::connect(PROXY)?;
            stream.set_read_timeout(Some(Duration::from_secs(120)))?;
            write!(
                stream,
                "{method} {path} HTTP/1.0\r\nHost: {PROXY}\r\nContent-Type: application/{media_subtype}\r\n\
                 Content-Length: {}\r\n\r\n{body}",
                body.len()
            )?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response)
        };
        self.server.run(exchange).unwrap()
    }

    /// Returns the response body, or the whole response on failure.
    fn try_request(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        let response = self
            .exchange(method, path, "apply-patch+yaml", body)
            .map_err(|error| error.to_string())?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
        let status = head.split(' ').nth(1).unwrap_or_default();
        if status.starts_with('2') {
            serde_json::from_str(body).map_err(|error| format!("{error}: {response}"))
        } else {
            Err(response)
        }
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        let _ = self.proxy.kill();
        let _ = self.proxy.wait();
    }
}
