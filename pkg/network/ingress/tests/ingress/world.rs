//! A running ingress in a network namespace of its own, with pods and clients.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use svcnet_ingress::dataplane::{Config, Listener, Names, Server, self_signed};
use svcnet_ingress::routing::request::Scheme;
use svcnet_model::connection_policy::{Client, ConnectionPolicy, HostNetworkPod, PolicyDecision};
use svcnet_model::types::{ObjectKey, Protocol};
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_netlink::netns::OwnedNetNs;
use tokio::sync::watch;

use crate::cluster::{Cluster, ROOT};
use crate::outcome::{Outcome, redirect_to, served_by};

/// The pods of the Services `a` and `b`.
pub(crate) const A: &str = "10.244.0.1:8080";
pub(crate) const B: &str = "10.244.0.2:8080";
/// The address of another pod.
pub(crate) const C: &str = "10.244.0.3:8080";
/// The address of an authentication service, which is not a pod.
pub(crate) const AUTH: &str = "10.244.0.9:8080";

/// Denies connections to selected endpoints, as NetworkPolicies would.
#[derive(Debug, Default)]
pub(crate) struct FakePolicy {
    denied: Mutex<HashSet<SocketAddr>>,
    changes: watch::Sender<u64>,
}

pub(crate) struct World {
    pub(crate) cluster: Cluster,
    pub(crate) policy: Arc<FakePolicy>,
    pub(crate) server: Server,
    pub(crate) http: SocketAddr,
    pub(crate) https: SocketAddr,
    _listeners: [Listener; 2],
}

/// A request as a pod received it.
pub(crate) struct ReceivedRequest {
    pub(crate) head: String,
    pub(crate) body: String,
}

#[derive(Debug)]
pub(crate) struct Response {
    /// 0 if the connection was closed without a response.
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

/// Runs a test with pods `a` and `b` that respond with their name and the request.
pub(crate) fn world(test: impl FnOnce(&mut World) + Send) {
    let netns = OwnedNetNs::unique("svcnet-ingress-test").unwrap();
    netns
        .run(|| {
            let mut rt = Rtnl::open().unwrap();
            rt.set_loopback_up().unwrap();

            let link = rt.link("lo").unwrap().unwrap().index;
            rt.replace_address(Address {
                link,
                net: "10.244.0.1/24".parse().unwrap(),
            })
            .unwrap();

            for host in ["2", "3", "9"] {
                rt.replace_address(Address {
                    link,
                    net: format!("10.244.0.{host}/32").parse().unwrap(),
                })
                .unwrap();
            }

            let policy = Arc::new(FakePolicy::default());
            let config = Config {
                threads: 2,
                names: Names::new(&[], "cluster.local").unwrap(),
                default_certificate: self_signed().unwrap(),
                pod: HostNetworkPod {
                    key: ObjectKey::new("ingress-nginx", "ingress-nginx-controller-n1"),
                    labels: BTreeMap::new(),
                    addresses: Vec::new(),
                },
                policy: Some(policy.clone()),
            };

            let server = Server::start(config).unwrap();
            let listeners = [Scheme::Http, Scheme::Https]
                .map(|scheme| server.listen(([127, 0, 0, 1], 0).into(), scheme).unwrap());

            let mut world = World {
                cluster: Cluster::new(),
                policy,
                server,
                http: listeners[0].address,
                https: listeners[1].address,
                _listeners: listeners,
            };

            pod(A, echo("a"));
            pod(B, echo("b"));

            test(&mut world);
        })
        .unwrap();
}

impl FakePolicy {
    pub(crate) fn deny(&self, endpoint: &str) {
        self.denied.lock().unwrap().insert(endpoint.parse().unwrap());
        self.changes.send_modify(|version| *version += 1);
    }
}

impl ConnectionPolicy for FakePolicy {
    fn decide(&self, _: Client<'_>, endpoint: SocketAddr, _: Protocol) -> PolicyDecision {
        if self.denied.lock().unwrap().contains(&endpoint) {
            PolicyDecision::Denied
        } else {
            PolicyDecision::Allowed { from: None }
        }
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

/// Responds with a name and the request.
pub(crate) fn echo(name: &'static str) -> impl Fn(&ReceivedRequest) -> String {
    move |request| ok(&format!("{name}\n{}\n{}", request.head, request.body))
}

pub(crate) fn ok(body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// A server that responds to each request with the given bytes. An empty response closes the connection.
pub(crate) fn pod(address: &str, respond: impl Fn(&ReceivedRequest) -> String + Send + Sync + 'static) {
    let listener = TcpListener::bind(address).unwrap();
    let respond = Arc::new(respond);

    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            let respond = respond.clone();
            std::thread::spawn(move || {
                let mut reader = BufReader::new(stream.try_clone().unwrap());
                while let Some(request) = receive(&mut reader) {
                    let response = respond(&request);
                    if response.is_empty() || (&stream).write_all(response.as_bytes()).is_err() {
                        _ = stream.shutdown(std::net::Shutdown::Both);
                        return;
                    }
                }
            });
        }
    });
}

/// Reads until the text has arrived.
pub(crate) fn read_until(stream: &mut impl Read, end: &str) -> String {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        read.push(byte[0]);
    }

    String::from_utf8(read).unwrap()
}

/// Reads a request. The names of its headers become lowercase.
pub(crate) fn receive(reader: &mut impl BufRead) -> Option<ReceivedRequest> {
    let mut head = String::new();
    let mut length = 0;
    let mut chunked = false;

    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }

        let line = line.trim_end().to_string();
        if line.is_empty() {
            break;
        }

        let lower = line.to_ascii_lowercase();
        if let Some(value) = lower.strip_prefix("content-length: ") {
            length = value.parse().unwrap();
        }
        chunked |= lower == "transfer-encoding: chunked";

        match line.split_once(": ") {
            Some((name, value)) => head.push_str(&format!("{}: {value}\n", name.to_ascii_lowercase())),
            None => head.push_str(&format!("{line}\n")),
        }
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;

    while chunked {
        let mut size = String::new();
        reader.read_line(&mut size).ok()?;
        let size = usize::from_str_radix(size.trim(), 16).ok()?;
        let mut chunk = vec![0; size + 2];
        reader.read_exact(&mut chunk).ok()?;
        body.extend(&chunk[..size]);
        chunked = size > 0;
    }

    Some(ReceivedRequest {
        head,
        body: String::from_utf8(body).unwrap(),
    })
}

impl World {
    /// Applies the current Ingresses.
    pub(crate) fn apply(&self) {
        self.server.publish(self.cluster.desired().table);
    }

    /// Replaces all Ingresses by one for `w.test`.
    pub(crate) fn serve(&mut self, annotations: &[(&str, &str)]) {
        self.cluster.ingress("w", annotations, ROOT);
        self.apply();
    }

    pub(crate) fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.http).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    }

    /// Sends bytes, and reads until the connection is closed.
    pub(crate) fn raw(&self, request: &str) -> Response {
        let mut stream = self.connect();

        // The ingress may respond before it has read everything.
        _ = stream.write_all(request.as_bytes());
        let mut response = Vec::new();
        _ = stream.read_to_end(&mut response);
        Response::parse(&String::from_utf8_lossy(&response))
    }

    /// Sends `METHOD URI` to `w.test`, with more lines of the head.
    pub(crate) fn send(&self, line: &str, headers: &str) -> Response {
        self.raw(&format!(
            "{line} HTTP/1.1\r\nHost: w.test\r\nConnection: close\r\n{headers}\r\n"
        ))
    }

    pub(crate) fn get(&self, uri: &str) -> Response {
        self.send(&format!("GET {uri}"), "")
    }

    /// Runs curl with `w.test` at the ingress, whose ports are 80 and 443 for it.
    pub(crate) fn curl(&self, arguments: &[&str]) -> String {
        let http = self.http;
        let https = self.https;
        let output = Command::new("curl")
            .args([
                "-sSk",
                "--connect-to",
                &format!(":443:{https}"),
                "--connect-to",
                &format!("::{http}"),
            ])
            .args(["--max-time", "60"])
            .args(arguments)
            .output()
            .unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }
}

impl Response {
    pub(crate) fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        Self {
            status: status.unwrap_or(0),
            head: head.to_ascii_lowercase(),
            body: body.to_string(),
        }
    }

    /// The first line of the body, in which [`echo`] writes the name of its pod.
    pub(crate) fn pod_name(&self) -> &str {
        self.body.lines().next().unwrap_or_default()
    }

    pub(crate) fn outcome(&self) -> Outcome {
        match (self.status, self.header("location")) {
            (0, _) => Outcome::NoResponse,
            (200, _) => served_by(self.pod_name()),
            (status, Some(location)) => redirect_to(status, location),
            (status, None) => Outcome::Status(status),
        }
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// A certificate of a host or client, its key, and the CA that has signed it, all in PEM.
pub(crate) struct IssuedCertificate {
    pub(crate) authority: String,
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// Issues a certificate from a new CA.
pub(crate) fn issue_certificate(host: &str) -> IssuedCertificate {
    issue_certificate_with_uris(host, &[])
}

/// Like [`issue_certificate`], but the certificate also has these URIs.
pub(crate) fn issue_certificate_with_uris(host: &str, uris: &[&str]) -> IssuedCertificate {
    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = authority.self_signed(&key).unwrap().pem();

    let issuer = rcgen::Issuer::new(authority, key);
    let mut params = rcgen::CertificateParams::new([host.to_string()]).unwrap();
    params.distinguished_name.push(rcgen::DnType::CommonName, host);
    let uris = uris
        .iter()
        .map(|uri| rcgen::SanType::URI((*uri).try_into().unwrap()));
    params.subject_alt_names.extend(uris);

    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap().pem();
    IssuedCertificate {
        authority: pem,
        certificate,
        key: key.serialize_pem(),
    }
}
