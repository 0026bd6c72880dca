//! TLS connections that their backends terminate.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde_json::json;
use svcnet_ingress::inspect::explain::explain;

use super::condition::ConditionType::Accepted;
use super::{PARENT, apply, conditions, gateway, route, to};
use crate::cluster::{prefix, ready};
use crate::world::{C, world};

#[test]
fn tls_connections_pass_through_by_server_name() {
    let mut cluster = gateway(json!([{
        "name": "tls",
        "port": 443,
        "protocol": "TLS",
        "hostname": "*.w.test",
        "tls": {"mode": "Passthrough"},
    }]));
    let spec = json!({
        "parentRefs": [{"name": "g"}],
        "hostnames": ["a.w.test", "*.b.w.test", "v.test"],
        "rules": [{"backendRefs": to("a")}],
    });
    apply(&mut cluster, "TLSRoute", "r", spec);

    let table = cluster.desired().table;
    for (name, passes) in [
        ("a.w.test", true),
        ("x.b.w.test", true),
        ("c.w.test", false),
        ("v.test", false),
    ] {
        let backend = table.pass_through(name, 0.5);
        assert_eq!(matches!(backend, Some(Ok(_))), passes, "{name}");
    }

    // A listener for TLS takes no HTTPRoutes.
    route(&mut cluster, "h", &[], json!([{"backendRefs": to("a")}]));
    assert_eq!(
        conditions(&cluster, "HTTPRoute", "h", PARENT)[0],
        Accepted.is_false().because("NotAllowedByListeners")
    );
}

#[test]
fn the_most_specific_name_gets_a_tls_connection() {
    let mut cluster = gateway(json!([
        {"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}},
    ]));
    let spec = json!({
        "parentRefs": [{"name": "g"}],
        "hostnames": ["*.test", "x.w.test"],
        "rules": [{"backendRefs": to("a")}],
    });
    apply(&mut cluster, "TLSRoute", "r", spec);

    let passthrough = [("ssl-passthrough", "true")];
    cluster.view.defaults.ssl_passthrough = true;
    cluster.ingress(
        "passing",
        &passthrough,
        &[prefix("*.w.test", "/", "b"), prefix("v.test", "/", "b")],
    );
    cluster.ingress("other", &[], &[prefix("y.w.test", "/", "a")]);

    let table = cluster.desired().table;
    for (name, expected) in [
        ("v.test", Some("b")),
        ("z.w.test", Some("b")),
        ("x.w.test", Some("a")),
        ("y.w.test", None),
        ("a.z.w.test", Some("a")),
        ("u.test", Some("a")),
        ("w.example", None),
    ] {
        let backend = table.pass_through(name, 0.5).map(Result::unwrap);
        assert_eq!(
            backend.map(|backend| backend.service.name.as_str()),
            expected,
            "{name}"
        );
    }

    let mut without = cluster.view.clone();
    without.defaults.ssl_passthrough = false;
    let table = svcnet_ingress::desired::desired(&without).table;
    assert!(
        table.pass_through("v.test", 0.5).is_none(),
        "off by default, as in ingress-nginx"
    );

    let explanation = explain(&cluster.view, "https://z.w.test/", None, &|_| None).unwrap();
    assert_eq!(
        explanation.steps,
        ["TLS is passed through to Service default/b:80"]
    );
}

/// The first bytes of a TLS client with this server name.
fn client_hello(name: &str) -> Vec<u8> {
    let provider = Arc::new(svcnet_tls::ring_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();

    let name = name.to_string().try_into().unwrap();
    let mut bytes = Vec::new();
    let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
    client.write_tls(&mut bytes).unwrap();
    bytes
}

#[test]
fn the_backend_gets_the_bytes_of_a_tls_connection() {
    world(|w| {
        w.cluster = gateway(json!([
            {"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}},
        ]));
        w.cluster.service("tls", json!({"ports": [{"port": 443}]}));
        w.cluster.endpoints("tls", "", &[ready("10.244.0.3")]);

        let backends = json!([{"name": "tls", "port": 443}]);
        let spec = json!({
            "parentRefs": [{"name": "g"}],
            "hostnames": ["w.test"],
            "rules": [{"backendRefs": backends}],
        });
        apply(&mut w.cluster, "TLSRoute", "r", spec);
        w.apply();

        let hello = client_hello("w.test");
        let listener = TcpListener::bind(C).unwrap();
        let length = hello.len();
        let backend = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut received = vec![0; length];
            stream.read_exact(&mut received).unwrap();
            stream.write_all(b"not TLS").unwrap();
            received
        });

        let mut client = TcpStream::connect(w.https).unwrap();

        // Send the hello in two parts, which is how hellos with large keys arrive.
        client.write_all(&hello[..50]).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        client.write_all(&hello[50..]).unwrap();

        let mut response = Vec::new();
        client.read_to_end(&mut response).unwrap();

        assert_eq!(response, b"not TLS");
        assert_eq!(backend.join().unwrap(), hello);

        let mut client = TcpStream::connect(w.https).unwrap();
        client.write_all(&client_hello("v.test")).unwrap();
        let received = client.read_to_end(&mut Vec::new()).unwrap();
        assert_eq!(
            received, 0,
            "a name without a route gets a closed connection, not an alert"
        );

        w.serve(&[]);
        let status = w.curl(&["-o", "/dev/null", "-w", "%{http_code}", "https://v.test/"]);
        assert_eq!(status, "404", "Ingresses use the port too");
    });
}
