//! Certificates from Pebble, Let's Encrypt's test CA.

use svcnet_e2e::{Lab, Machine, until};

use crate::{await_healthy_status, await_output, kubectl, restart};

const CA: &str = "172.30.0.100";
const OBJECTS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop, annotations: {kubernetes.io/tls-acme: 'true'}}
spec:
  tls: [{hosts: [shop.test], secretName: shop-tls}]
  rules:
  - host: shop.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
";
const MORE_OBJECTS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: door, annotations: {kubernetes.io/tls-acme: 'true'}}
spec:
  gatewayClassName: svcnet
  listeners:
  - name: https
    hostname: door.test
    port: 8443
    protocol: HTTPS
    tls: {certificateRefs: [{name: door-tls}]}
---
apiVersion: v1
kind: Secret
metadata: {name: theirs, annotations: {cert-manager.io/certificate-name: theirs}}
stringData: {tls.crt: theirs, tls.key: theirs}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: others, annotations: {kubernetes.io/tls-acme: 'true'}}
spec:
  defaultBackend: {service: {name: web, port: {number: 80}}}
  tls: [{hosts: [theirs.test], secretName: theirs}, {hosts: [elsewhere.test], secretName: elsewhere}]
";
/// Pebble has no rate limits. This CA rejects each request for an hour, and counts them.
const RATE_LIMITER: &str = r#"
import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print("request", flush=True)
        self.send_response(429)
        self.send_header("Retry-After", "3600")
        self.send_header("Content-Length", "0")
        self.end_headers()
server = http.server.HTTPServer(("0.0.0.0", 14000), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"#;

/// The files of a CA.
pub(crate) struct Pebble {
    address: &'static str,
    directory: tempfile::TempDir,
}

impl Pebble {
    pub(crate) fn new(address: &'static str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let identity = rcgen::generate_simple_self_signed([address.to_string()]).unwrap();
        let pebble = Self { address, directory };
        std::fs::write(pebble.path("server.crt"), identity.cert.pem()).unwrap();
        std::fs::write(pebble.path("server.key"), identity.signing_key.serialize_pem()).unwrap();
        pebble
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    pub(crate) fn url(&self) -> String {
        format!("https://{}:14000/dir", self.address)
    }

    /// Starts the CA with a new root certificate, and returns the path of that.
    pub(crate) fn start(&self, machine: &mut Machine, resolver: &str, validity_seconds: u32) -> String {
        let config = serde_json::json!({"pebble": {
            "listenAddress": "0.0.0.0:14000",
            "managementListenAddress": "127.0.0.1:15000",
            "certificate": self.path("server.crt"),
            "privateKey": self.path("server.key"),
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": validity_seconds,
        }});

        let root = self.path("root.crt");
        machine.run(&format!(
            "echo '{config}' >/run/pebble.json
            PEBBLE_VA_NOSLEEP=1 pebble -config /run/pebble.json -dnsserver {resolver} \
              >/run/pebble.log 2>&1 & ca=$!"
        ));
        machine.until(
            &format!("curl -fsSk --noproxy '*' -o {root} https://127.0.0.1:15000/roots/0"),
            "",
        );
        root
    }
}

/// A lab of two nodes. The names resolve to `n2`, so the node that answers challenges is not the one that
/// orders.
fn lab_with(pebble: &Pebble) -> (Lab, Machine) {
    let lab = Lab::up(&[
        "--nodes=2",
        "--server-arg=--acme-email=admin@example.com",
        &format!("--server-arg=--acme-server={}", pebble.url()),
        &format!("--server-arg=--acme-ca-file={}", pebble.path("server.crt")),
    ]);

    let mut ca = Machine::of(&lab, "client");
    ca.run(
        "dnsmasq -C /dev/null --no-resolv --local=/test/ \
          --host-record=shop.test,www.shop.test,door.test,172.30.0.12 \
          --host-record=elsewhere.test,172.30.0.100",
    );

    lab.pod("web", "n1", "app=web");
    kubectl(&lab, "expose pod web --port 80");
    (lab, ca)
}

fn curl(root: &str, host: &str, port: u16) -> String {
    format!(
        "curl -sS --max-time 5 --noproxy '*' --cacert {root} \
         --resolve {host}:{port}:172.30.0.12 https://{host}:{port}"
    )
}

#[test]
fn certificates_are_issued_after_an_outage_and_failures_are_explained() {
    let pebble = Pebble::new(CA);
    let (lab, mut ca) = lab_with(&pebble);
    lab.apply(OBJECTS);
    await_output(
        &lab,
        &["status"],
        &["[AcmeOrderFailed]", "Ingress default/shop", "cannot reach the CA"],
    );

    let root = pebble.start(&mut ca, "127.0.0.1:53", 86_400);
    ca.until(&curl(&root, "shop.test", 443), "web");
    await_healthy_status(&lab);

    lab.apply(MORE_OBJECTS);
    ca.until(&curl(&root, "door.test", 8443), "");
    await_output(
        &lab,
        &["status"],
        &[
            "the CA could not validate elsewhere.test",
            "[AcmeSkipped]",
            "svcnet does not manage it",
        ],
    );
    assert_eq!(
        lab.value("secret/theirs", r"{.data.tls\.crt}").unwrap(),
        "dGhlaXJz"
    );
    assert!(kubectl(&lab, "events --for ingress/shop").contains("CertificateIssued"));

    kubectl(&lab, "create namespace red");
    for (class, reason) in [
        ("nginx", "is held by Ingress default/shop"),
        ("other", "does not serve its class"),
    ] {
        kubectl(
            &lab,
            &format!(
                "-n red create ingress {class} --class {class} --rule shop.test/red=web:80,tls=stolen \
             --annotation kubernetes.io/tls-acme=true"
            ),
        );
        await_output(&lab, &["status"], &[&format!("Ingress red/{class}"), reason]);
    }
    assert_eq!(kubectl(&lab, "-n red get secrets -o name"), "");
}

#[test]
fn a_rate_limit_outlasts_a_restart_and_certificates_are_renewed() {
    let pebble = Pebble::new(CA);
    let (lab, mut ca) = lab_with(&pebble);
    let certificate = pebble.path("server.crt");
    let key = pebble.path("server.key");
    ca.run(&format!(
        "python3 -c '{RATE_LIMITER}' {certificate} {key} >/run/requests 2>/dev/null & ca=$!"
    ));
    ca.until("ss -Hltn sport = 14000", "LISTEN");

    lab.apply(OBJECTS);
    let limited = ["[AcmeOrderFailed]", "the CA limits the rate", "next attempt at"];
    await_output(&lab, &["status"], &limited);

    restart(&lab, "n1");
    await_output(&lab, &["status"], &limited);
    assert_eq!(
        ca.run("kill $ca; wait $ca 2>/dev/null; cat /run/requests"),
        "request"
    );

    // The limit applies to that set of hosts.
    let root = pebble.start(&mut ca, "127.0.0.1:53", 24);
    lab.apply(&OBJECTS.replace("[shop.test]", "[shop.test, www.shop.test]"));
    ca.until(&curl(&root, "shop.test", 443), "web");

    let stored = || lab.value("secret/shop-tls", r"{.data.tls\.crt}");
    let first = stored().unwrap();
    until("the certificate is renewed", || {
        stored().filter(|now| *now != first)
    });

    // A restarted Pebble has lost the account.
    ca.run("kill $ca; wait $ca; :");
    let root = pebble.start(&mut ca, "127.0.0.1:53", 86_400);
    ca.until(&curl(&root, "shop.test", 443), "web");
}
