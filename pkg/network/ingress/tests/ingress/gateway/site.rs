//! A running ingress with Gateways, whose Services have addresses from a pool unless a test disables the
//! pool.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use kube::api::DynamicObject;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::registry;
use svcnet_ingress::dataplane::Listener;
use svcnet_ingress::gateway::EntryPoint;
use svcnet_ingress::gateway::attach::attach;
use svcnet_ingress::gateway::ports::{gateway_ports, service};
use svcnet_ingress::gateway::services::{Kind, ServingNode, objects};
use svcnet_ingress::gateway::status::{Addresses, plan};
use svcnet_ingress::routing::certificate::Certificate;
use svcnet_ingress::view::Service;
use svcnet_ingress::view::gateway::View;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::Index;

use super::NOW;
use super::condition::ConditionType::{Accepted, Conflicted, Programmed, ResolvedRefs};
use super::condition::{Expected, conditions_at};
use crate::cluster::ready;
use crate::outcome::{Outcome, served_by};
use crate::world::{IssuedCertificate, Response, World, issue_certificate, ok, receive, world};

/// The only address that the pool assigns on request.
pub(super) const REQUESTABLE: &str = "203.0.113.200";
pub(super) const HTTP: &str = "listeners: [{name: http, port: 80, protocol: HTTP}]";
/// The conditions of a listener that works.
pub(super) const READY: &[Expected] = &[
    Accepted.is_true(),
    Programmed.is_true(),
    ResolvedRefs.is_true(),
    Conflicted.is_false(),
];
/// The kinds of routes that HTTP and HTTPS listeners support.
pub(super) const HTTP_KINDS: &[&str] = &["HTTPRoute", "GRPCRoute"];

pub(super) struct Site<'w> {
    pub(super) w: &'w mut World,
    pub(super) has_pool: bool,
    /// The versions of the objects, by kind and name.
    versions: BTreeMap<String, Version>,
    listeners: HashMap<u16, Listener>,
    files: tempfile::TempDir,
}

struct Version {
    /// The position in the order of creation.
    created: usize,
    generation: usize,
}

/// An entry of `status.listeners`, without its conditions.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListenerStatus {
    name: String,
    supported_kinds: Vec<SupportedKind>,
    attached_routes: usize,
}

#[derive(Debug, PartialEq, Deserialize)]
struct SupportedKind {
    kind: String,
}

pub(super) fn listener_status(name: &str, kinds: &[&str], attached_routes: usize) -> ListenerStatus {
    let supported_kinds = kinds.iter().map(|kind| SupportedKind {
        kind: kind.to_string(),
    });
    ListenerStatus {
        name: name.to_string(),
        supported_kinds: supported_kinds.collect(),
        attached_routes,
    }
}

/// Runs a test with the Gateway `g`, which listens for HTTP at port 80, and the Secret `s` with a certificate
/// for `*.test`.
pub(super) fn site(test: impl FnOnce(&mut Site<'_>) + Send) {
    world(|w| {
        let mut site = Site {
            w,
            has_pool: true,
            versions: BTreeMap::new(),
            listeners: HashMap::new(),
            files: tempfile::tempdir().unwrap(),
        };

        site.certificate("s", "*.test");
        site.apply("GatewayClass svcnet", "controllerName: svcnet.io/gateway");
        site.apply("Gateway g", HTTP);
        test(&mut site);
    });
}

/// Parses `NAME` or `NAMESPACE/NAME`.
pub(super) fn key(name: &str) -> ObjectKey {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    ObjectKey::new(namespace, name)
}

/// Parses the entries of a YAML flow mapping.
fn parse(spec: &str) -> Value {
    serde_saphyr::from_str(&format!("{{{}}}", spec.replace('\n', " "))).unwrap()
}

impl Site<'_> {
    /// Creates or replaces `KIND NAME` as the API server does. Gateways have svcnet's class, and others the
    /// parent `g` by default.
    pub(super) fn apply(&mut self, object: &str, spec: &str) {
        let (kind, name) = object.split_once(' ').unwrap();
        let key = key(name);
        let mut spec = parse(spec);
        let parent = json!({"name": "g", "namespace": "default"});

        match kind {
            "Gateway" => spec["gatewayClassName"] = json!("svcnet"),
            "ListenerSet" => spec["parentRef"] = parent,
            _ if kind.ends_with("Route") && spec.get("parentRefs").is_none() => {
                spec["parentRefs"] = json!([parent])
            }
            _ => {}
        }

        let first = Version {
            created: self.versions.len(),
            generation: 0,
        };
        let version = self.versions.entry(object.to_string()).or_insert(first);
        version.generation += 1;

        let known = registry::by_kind("gateway.networking.k8s.io/v1", kind).unwrap();
        let namespace = if known.namespaced {
            Some(key.namespace)
        } else {
            None
        };

        let mut object = json!({
            "apiVersion": known.api_version(),
            "kind": kind,
            "metadata": {
                "name": key.name,
                "namespace": namespace,
                "generation": version.generation,
                "creationTimestamp": format!("2026-03-01T00:00:{:02}Z", version.created),
            },
            "spec": spec,
        });
        (known.default)(&mut object, None);

        assert_eq!(known.validate(&object, None), [], "{object}");

        let object: DynamicObject = serde_json::from_value(object).unwrap();
        let resource = View::resources().find(|resource| resource.kind == kind).unwrap();
        self.w.cluster.view.gateway.add(resource, &object);
        self.reconcile();
    }

    /// Applies the ReferenceGrant in the namespace `default`, for `KIND` of the namespace `team`.
    pub(super) fn grant(&mut self, from: &str, to: &str) {
        let from = format!("{{group: gateway.networking.k8s.io, kind: {from}, namespace: team}}");
        self.apply(
            "ReferenceGrant grant",
            &format!("from: [{from}], to: [{{group: '', {to}}}]"),
        );
    }

    pub(super) fn revoke(&mut self) {
        self.w.cluster.view.gateway.grants.set(key("grant"), None);
        self.reconcile();
    }

    pub(super) fn label(&mut self, namespace: &str, label: &str) {
        let labels = [(label.to_string(), "yes".to_string())].into();
        self.w
            .cluster
            .view
            .gateway
            .namespaces
            .set(ObjectKey::new("", namespace), Some(labels));
    }

    /// Adds a Service with port 80 whose pod has this address.
    pub(super) fn service(&mut self, name: &str, pod: &str) {
        let pod: SocketAddr = pod.parse().unwrap();
        self.w
            .cluster
            .service(name, json!({"ports": [{"name": "web", "port": 80}]}));
        self.w
            .cluster
            .endpoints_at(name, "web", pod.port(), &[ready(&pod.ip().to_string())]);
    }

    /// Adds a Secret with a certificate, and a ConfigMap of the same name with its authority. Returns curl's
    /// options to use it.
    pub(super) fn certificate(&mut self, name: &str, host: &str) -> [String; 4] {
        let issued = issue_certificate(host);
        self.w.cluster.secret(
            name,
            &[("tls.crt", &issued.certificate), ("tls.key", &issued.key)],
        );
        self.w
            .cluster
            .config_map(&format!("default/{name}"), &[("ca.crt", &issued.authority)]);

        let path = self.files.path().join(name).to_string_lossy().into_owned();
        std::fs::write(&path, issued.certificate + &issued.key).unwrap();
        ["--cert".to_string(), path.clone(), "--key".to_string(), path]
    }

    /// Does what the controllers and the ingress's role do after a change.
    pub(super) fn reconcile(&mut self) {
        let view = &mut self.w.cluster.view;

        let planned = objects(view, &[], &[], &Index::default()).into_iter();
        for (number, ((_, key), mut object)) in planned
            .filter(|((kind, _), _)| *kind == Kind::Service)
            .enumerate()
        {
            let requested = object["metadata"]["annotations"]["metallb.io/loadBalancerIPs"].as_str();
            let ingress = match requested {
                Some(REQUESTABLE) => json!([{"ip": REQUESTABLE}]),
                None if self.has_pool => json!([{"ip": format!("203.0.113.{}", number + 1)}]),
                _ => json!([]),
            };
            object["status"] = json!({"loadBalancer": {"ingress": ingress}});

            view.services
                .set(key, Some(Service::of(&serde_json::from_value(object).unwrap())));
        }

        let table = self.w.cluster.desired().table;
        self.w.server.publish(table.clone());
        self.listeners.retain(|number, open| {
            table
                .ports
                .get(number)
                .is_some_and(|port| port.scheme() == open.scheme)
        });

        for (number, port) in table.ports.iter() {
            self.listeners.entry(*number).or_insert_with(|| {
                let address = SocketAddr::from(([127, 0, 0, 1], 0));
                let entry_point = EntryPoint::Gateway(*number);
                self.w
                    .server
                    .listen_for(address, port.scheme(), entry_point)
                    .unwrap()
            });
        }
    }

    /// Where connections to `GATEWAY:PORT` arrive; `None` if nothing listens.
    fn address(&self, target: &str) -> Option<SocketAddr> {
        let (gateway, port) = target.split_once(':').unwrap();
        let listener_port = match (self.has_pool, port.parse().unwrap()) {
            (true, port) => {
                let service = service(&self.w.cluster.view, &key(gateway))?;
                service.target(i64::from(port))?
            }
            (false, 80) => return Some(self.w.http),
            (false, 443) => return Some(self.w.https),
            (false, port) => port,
        };
        self.listeners
            .get(&listener_port)
            .map(|listener| listener.address)
    }

    pub(super) fn connect(&self, target: &str) -> Option<TcpStream> {
        let address = self.address(target)?;
        TcpStream::connect(address).ok()
    }

    /// Sends `[METHOD ]HOST/PATH[ NAME:VALUE]…` without TLS.
    pub(super) fn send(&self, target: &str, request: &str) -> Response {
        let mut words = request.split(' ').peekable();
        let method = words.next_if(|word| !word.contains('/')).unwrap_or("GET");
        let (host, path) = words.next().unwrap().split_once('/').unwrap();
        let headers: String = words.map(|header| format!("{header}\r\n")).collect();
        let host = if host.is_empty() { "w.test" } else { host };

        let mut response = String::new();
        if let Some(mut stream) = self.connect(target) {
            write!(
                stream,
                "{method} /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n"
            )
            .unwrap();
            _ = stream.read_to_string(&mut response);
        }

        Response::parse(&response)
    }

    /// The outcome of [`send`](Self::send).
    pub(super) fn get(&self, target: &str, request: &str) -> Outcome {
        self.send(target, request).outcome()
    }

    /// Runs curl, which connects to `GATEWAY:PORT`.
    pub(super) fn curl(&self, target: &str, arguments: &[&str]) -> String {
        let Some(address) = self.address(target) else {
            return "closed".to_string();
        };

        let output = std::process::Command::new("curl")
            .args([
                "-sSk",
                "--noproxy",
                "*",
                "--max-time",
                "60",
                "--connect-to",
                &format!("::{address}"),
            ])
            .args(arguments)
            .output()
            .unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// The outcome of a request with TLS.
    pub(super) fn https(&self, target: &str, server_name: &str, arguments: &[&str]) -> Outcome {
        let output = self.curl(
            target,
            &[&["-i", &format!("https://{server_name}/")], arguments].concat(),
        );
        if output.starts_with("HTTP/") {
            Response::parse(&output).outcome()
        } else {
            Outcome::NoResponse
        }
    }

    /// The planned status of `KIND NAME`, with a node that has opened all ports.
    pub(super) fn status(&self, object: &str) -> Value {
        let view = &self.w.cluster.view;
        let (kind, name) = object.split_once(' ').unwrap();
        let node = ServingNode {
            name: "n1".to_string(),
            addresses: vec![[172, 30, 0, 11].into()],
            ports: self.listeners.keys().copied().chain([80, 443]).collect(),
            forwarded: gateway_ports(view, &attach(view)).forwarded,
        };
        let addresses = Addresses {
            shared: &[],
            nodes: &[node],
            refused: &BTreeMap::new(),
        };

        let mut writes = plan(view, addresses, NOW).into_iter();
        let write = writes.find(|write| write.resource.kind == kind && write.key.name == key(name).name);
        write.map_or(Value::Null, |write| write.status)
    }

    /// Asserts that `KIND NAME[ /POINTER]` has these conditions, and that all are of its latest generation.
    /// For a route, the default is its first parent.
    #[track_caller]
    pub(super) fn assert_conditions(&self, location: &str, expected: &[Expected]) {
        let (object, pointer) = match location.split_once(" /") {
            Some((object, rest)) => (object, format!("/{rest}")),
            None if location.contains("Route ") => (location, "/parents/0".to_string()),
            None => (location, String::new()),
        };

        let status = self.status(object);
        let actual = conditions_at(&status, &pointer);

        for condition in &actual {
            assert_eq!(condition.observed_generation, self.versions[object].generation);
        }
        for condition in expected {
            let is_present = actual.iter().any(|found| found == condition);
            assert!(is_present, "{location}: no {condition:?} in {status}");
        }
    }

    pub(super) fn listeners(&self, object: &str) -> Vec<ListenerStatus> {
        Vec::deserialize(&self.status(object)["listeners"]).unwrap()
    }
}

/// The outcome of a request that reaches a [`tls_pod`] with this server name.
pub(super) fn served_over_tls(server_name: &str) -> Outcome {
    served_by(&format!("tls:{server_name}"))
}

/// Starts an HTTPS server that responds with `tls:SERVER_NAME`. With an authority, it requires a client
/// certificate that the authority has signed.
pub(super) fn tls_pod(address: &str, issued: &IssuedCertificate, authority: Option<&str>) {
    let provider = Arc::new(svcnet_tls::ring_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().unwrap();

    let builder = match authority {
        None => builder.with_no_client_auth(),
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots
                .add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap())
                .unwrap();
            builder.with_client_cert_verifier(
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider)
                    .build()
                    .unwrap(),
            )
        }
    };

    let certificate = Certificate::parse(issued.certificate.as_bytes(), issued.key.as_bytes()).unwrap();
    let config = Arc::new(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certificate.key))));

    let listener = TcpListener::bind(address).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let stream = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), stream.unwrap());
            std::thread::spawn(move || {
                let mut reader = BufReader::new(stream);
                while receive(&mut reader).is_some() {
                    let stream = reader.get_mut();
                    let response = ok(&format!("tls:{}", stream.conn.server_name().unwrap_or_default()));
                    _ = stream
                        .write_all(response.as_bytes())
                        .and_then(|()| stream.flush());
                }
            });
        }
    });
}
