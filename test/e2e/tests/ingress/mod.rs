//! Ingress, from kubectl to the HTTP response.

mod built_in;
mod entrances;
mod external_auth;
mod gateway;
mod gateway_addresses;
mod headers;
mod options;
mod secrets;
mod upstream;

use std::collections::BTreeSet;

use svcnet_e2e::{Lab, binary, until, wait_until};

/// What curl reports as the status if there is no response.
const NO_RESPONSE: u16 = 0;

const POOL: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.0.240-172.30.0.250]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
";

/// The response to a request for `w.test` at an address.
fn get(lab: &Lab, address: &str, arguments: &[&str]) -> String {
    let http = format!("w.test:80:{address}");
    let https = format!("w.test:443:{address}");
    let base = [
        "curl",
        "-sSk",
        "--max-time",
        "5",
        "--noproxy",
        "*",
        "--resolve",
        &http,
        "--resolve",
        &https,
    ];
    lab.exec("client", &[&base[..], arguments].concat())
        .out
        .trim()
        .to_string()
}

/// The status of that response.
fn status(lab: &Lab, address: &str, arguments: &[&str]) -> u16 {
    let only_status = ["-o", "/dev/null", "-w", "%{http_code}"];
    get(lab, address, &[&only_status[..], arguments].concat())
        .parse()
        .unwrap()
}

/// Where the response to a URL redirects to.
fn location(lab: &Lab, address: &str, url: &str) -> String {
    get(lab, address, &["-o", "/dev/null", "-w", "%{redirect_url}", url])
}

fn addresses(lab: &Lab) -> Option<String> {
    addresses_of(lab, "w")
}

fn addresses_of(lab: &Lab, ingress: &str) -> Option<String> {
    lab.value(
        &format!("ingress/{ingress}"),
        "{.status.loadBalancer.ingress[*].ip}",
    )
}

#[test]
fn an_ingress_is_served_by_the_nodes_and_by_an_address_of_the_pool() {
    let lab = Lab::up(&[]);
    let wait = [
        "-n",
        "ingress-nginx",
        "wait",
        "--for=condition=ready",
        "--timeout=60s",
        "pod",
    ];
    wait_until("the ingress is ready on all nodes", || {
        let ready = lab.kubectl(&[&wait[..], &["-l", "app.kubernetes.io/component=controller"]].concat());
        ready.out.matches("condition met").count() == 3
    });

    lab.pod("a", "n2", "app=a");
    assert!(lab.kubectl(&["expose", "pod", "a", "--port=80"]).ok);
    assert!(
        lab.kubectl(&["create", "ingress", "w", "--rule=w.test/*=a:80"])
            .ok
    );
    assert_eq!(
        lab.value("ingress/w", "{.spec.ingressClassName}").as_deref(),
        Some("nginx")
    );

    until("the addresses are those of the nodes", || {
        (addresses(&lab)? == "172.30.0.11 172.30.0.12 172.30.0.13").then_some(())
    });
    for node in ["172.30.0.11", "172.30.0.12", "172.30.0.13"] {
        assert_eq!(get(&lab, node, &["http://w.test/"]), "a", "at {node}");
    }
    assert_eq!(status(&lab, "172.30.0.11", &["http://172.30.0.11/"]), 404);

    // Only svcnet's own Pod is on this node.
    let drained = lab.kubectl(&["drain", "n3", "--timeout=60s"]);
    assert!(drained.ok, "{drained:?}");
    assert!(lab.kubectl(&["uncordon", "n3"]).ok);

    let why = |url| lab.exec("n1", &[&binary().to_string_lossy(), "why", "outside", url]);
    let explained = why("http://w.test/");
    assert!(
        explained.ok
            && explained
                .out
                .contains("Ingress default/w: w.test/\n  ok  ingress   inferred   Service default/a:80: "),
        "{explained:?}"
    );

    let unknown = why("http://wa.test/");
    assert!(
        !unknown.ok
            && unknown
                .out
                .contains("not reached: no Ingress matches the host wa.test; similar: w.test; "),
        "{unknown:?}"
    );

    lab.apply(POOL);
    let service = "{.status.loadBalancer.ingress[0].ip}";
    let address = until("the Service has an address", || {
        let output = lab.kubectl(&[
            "-n",
            "ingress-nginx",
            "get",
            "svc",
            "ingress-nginx-controller",
            "-o",
            &format!("jsonpath={service}"),
        ]);
        (!output.out.is_empty()).then_some(output.out)
    });
    until("the address is that of the Service", || {
        (addresses(&lab)? == address).then_some(())
    });
    wait_until("the Service leads to the ingress", || {
        get(&lab, &address, &["http://w.test/"]) == "a"
    });

    // Create a certificate in a Secret, which the nodes may read because the Ingress refers to it.
    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    std::fs::write(path("crt"), pair.cert.pem()).unwrap();
    std::fs::write(path("key"), pair.signing_key.serialize_pem()).unwrap();

    let certificate = format!("--cert={}", path("crt"));
    let key = format!("--key={}", path("key"));
    assert!(
        lab.kubectl(&["create", "secret", "tls", "s", &certificate, &key])
            .ok
    );

    assert!(
        lab.kubectl(&["create", "ingress", "t", "--rule=w.test/hostname=a:80,tls=s"])
            .ok
    );
    wait_until("the certificate is used", || {
        let output = get(
            &lab,
            "172.30.0.12",
            &[
                "--cacert",
                &path("crt"),
                "--no-insecure",
                "https://w.test/hostname",
            ],
        );
        output == "a"
    });

    let plain = "http://w.test/hostname?y=1";
    assert_eq!(status(&lab, "172.30.0.12", &[plain]), 308);
    assert_eq!(
        location(&lab, "172.30.0.12", plain),
        "https://w.test/hostname?y=1"
    );

    // A viewer may not read that Secret.
    let as_viewer = |url: &str| {
        let script = r#""$1" token create --role viewer -o kubeconfig > "$2" &&
            "$1" why outside "$3" --kubeconfig "$2""#;
        lab.exec(
            "n1",
            &[
                "sh",
                "-c",
                script,
                "sh",
                &binary().to_string_lossy(),
                &path("viewer"),
                url,
            ],
        )
    };

    let unchecked =
        "not checked: whether its Secrets exist and are valid (requires permission to get Secrets)";
    let secure = "https://w.test/hostname";
    let viewer = as_viewer(secure);
    let admin = why(secure);

    for text in [
        unchecked,
        "Ingress default/t: w.test/hostname",
        "verdict: unverified",
    ] {
        assert!(viewer.text().contains(text), "{viewer:?}");
    }
    assert!(
        !admin.text().contains(unchecked) && admin.text().contains("verdict: works"),
        "{admin:?}"
    );

    let without_secrets = as_viewer("http://wa.test/");
    assert_eq!(without_secrets.ok, why("http://wa.test/").ok);
    assert!(!without_secrets.out.contains(unchecked), "{without_secrets:?}");

    // Of two Ingresses for one path, the newer one gets a message that explains why it is not served.
    assert!(
        lab.kubectl(&["create", "ingress", "late", "--rule=w.test/*=a:80"])
            .ok
    );
    wait_until("an Event names the older Ingress", || {
        let output = lab.kubectl(&["describe", "ingress", "late"]);
        output
            .out
            .contains("w.test/ is served by the older Ingress default/w")
    });

    assert!(
        lab.kubectl(&[
            "patch",
            "ingress",
            "w",
            "--type=merge",
            "-p",
            r#"{"spec":{"ingressClassName":"other"}}"#
        ])
        .ok
    );
    wait_until(
        "the address is gone from an Ingress of another controller",
        || addresses(&lab).is_none(),
    );
}

/// Responds with the request's head.
const ECHO: &str = "
import http.server
class Echo(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = str(self.headers).encode()
        self.send_response(200)
        self.send_header('Content-Length', str(len(body)))
        self.end_headers()
        self.wfile.write(body)
http.server.ThreadingHTTPServer(('', 80), Echo).serve_forever()
";

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: all}
spec: {selector: {tier: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: edge}
spec: {selector: {tier: none}, ports: [{port: 80}], externalIPs: [172.30.0.99]}
";

/// Ingresses by name, annotations and Service. Each has a host of its name.
const INGRESSES: [(&str, &str, &str); 6] = [
    ("main", "", "a"),
    ("sticky", "affinity: cookie", "all"),
    ("echo", "", "echo"),
    ("office", "whitelist-source-range: 10.9.0.0/16", "a"),
    ("login", "auth-type: basic, auth-secret: passwords", "a"),
    ("hash", "upstream-hash-by: $request_uri", "all"),
];

fn ingress(name: &str, host: &str, annotations: &str, service: &str) -> String {
    let annotations: Vec<String> = annotations
        .split(", ")
        .filter(|annotation| !annotation.is_empty())
        .map(|annotation| format!("nginx.ingress.kubernetes.io/{annotation}"))
        .collect();
    format!(
        "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: {name}, annotations: {{{}}}}}
spec:
  rules:
  - host: {host}.test
    http:
      paths:
      - path: /
        pathType: Prefix
        backend: {{service: {{name: {service}, port: {{number: 80}}}}}}
---",
        annotations.join(", ")
    )
}

/// What clients outside see of annotations, and what the flags of server and agents change.
#[test]
fn annotations_and_flags_work_end_to_end() {
    let certificate = "--default-ssl-certificate=default/wild";
    let flags = [
        format!("--agent-arg={certificate}"),
        "--server-arg=--publish-service=default/edge".to_string(),
        "--server-arg=--ingress-nodes=n1,n2".to_string(),
    ];
    let lab = Lab::up(&flags.each_ref().map(String::as_str));

    for (name, node) in [("a", "n1"), ("b", "n2"), ("c", "n3")] {
        lab.pod_with(
            name,
            node,
            "tier=web",
            &["--label", &format!("app={name}"), "--container-port", "80"],
        );
        assert!(
            lab.kubectl(&[
                "expose",
                "pod",
                name,
                "--port=80",
                &format!("--selector=app={name}")
            ])
            .ok
        );
    }

    lab.pod_with(
        "echo",
        "n2",
        "app=echo",
        &["--container-port", "80", "--", "python3", "-c", ECHO],
    );
    assert!(lab.kubectl(&["expose", "pod", "echo", "--port=80"]).ok);

    let password = "--from-literal=auth=u:{PLAIN}p";
    assert!(
        lab.kubectl(&["create", "secret", "generic", "passwords", password])
            .ok
    );

    let all = INGRESSES.map(|(name, annotations, service)| ingress(name, name, annotations, service));
    let canary = ingress("canary", "main", "canary: 'true', canary-weight: '50'", "b");
    lab.apply(&format!("{SERVICES}---{}{canary}", all.concat()));

    let curl = |arguments: &[&str]| {
        let base = ["curl", "-sSk", "--max-time", "10", "--noproxy", "*"];
        let connect = ["--connect-to", "::172.30.0.11:"];
        lab.exec("client", &[&base[..], &connect, arguments].concat()).out
    };
    let status_of = |arguments: &[&str]| -> u16 {
        let only_status = ["-o", "/dev/null", "-w", "%{http_code}"];
        curl(&[&only_status[..], arguments].concat()).parse().unwrap()
    };

    for (host, expected) in [("main", 200), ("echo", 200), ("office", 403), ("login", 401)] {
        let url = format!("http://{host}.test/");
        wait_until(&format!("{url} gets {expected}"), || {
            status_of(&[&url]) == expected
        });
    }
    assert_eq!(status_of(&["-u", "u:p", "http://login.test/"]), 200);

    let headers = curl(&["-H", "X-Forwarded-For: 1.2.3.4", "http://echo.test/"]).to_lowercase();
    let client = lab.exec("client", &["hostname", "-I"]);
    let forwarded = headers
        .lines()
        .find_map(|line| line.strip_prefix("x-forwarded-for: "));
    assert!(
        client.text().split(' ').any(|address| Some(address) == forwarded),
        "{client:?} {headers}"
    );
    assert!(headers.contains("x-original-forwarded-for: 1.2.3.4"), "{headers}");

    let responses = curl(&["http://main.test/?[1-200]"]);
    let canaries = responses.matches('b').count();
    assert!(
        (65..=135).contains(&canaries),
        "{canaries} of 200 requests reached the canary"
    );

    let hashed = curl(&["http://hash.test/?[1-1]&x=[1-20]"]);
    assert_eq!(hashed.split_whitespace().count(), 20, "{hashed}");
    let same = curl(&[
        "http://hash.test/?same",
        "http://hash.test/?same",
        "http://hash.test/?same",
    ]);
    let pods: BTreeSet<&str> = same.split_whitespace().collect();
    assert_eq!(pods.len(), 1, "{same}");

    let dir = tempfile::tempdir().unwrap();
    let jar = dir.path().join("jar").to_string_lossy().into_owned();
    let sticky = |requests: &str| {
        let responses = curl(&[
            "-b",
            &jar,
            "-c",
            &jar,
            &format!("http://sticky.test/?[{requests}]"),
        ]);
        responses
            .split_whitespace()
            .map(str::to_string)
            .collect::<BTreeSet<_>>()
    };

    let first = sticky("1-50");
    assert_eq!(first.len(), 1, "one pod serves the client: {first:?}");

    assert!(lab.lab(&["pod", "rm"], &[first.first().unwrap().as_str()]).ok);
    wait_until("another pod serves the client", || {
        let next = sticky("1-5");
        next.len() == 1 && next != first
    });

    let published = until("the addresses are those of the published Service", || {
        addresses_of(&lab, "main")
    });
    assert_eq!(published, "172.30.0.99");

    let pair = rcgen::generate_simple_self_signed(["main.test".to_string()]).unwrap();
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    std::fs::write(path("crt"), pair.cert.pem()).unwrap();
    std::fs::write(path("key"), pair.signing_key.serialize_pem()).unwrap();

    let certificate = format!("--cert={}", path("crt"));
    let key = format!("--key={}", path("key"));
    assert!(
        lab.kubectl(&["create", "secret", "tls", "wild", &certificate, &key])
            .ok
    );

    wait_until("the default certificate is that of the Secret", || {
        let verified = curl(&["--no-insecure", "--cacert", &path("crt"), "https://main.test/"]);
        ["a", "b"].contains(&verified.trim())
    });

    wait_until("a node without certificates leaves clients to others", || {
        let pod = lab.kubectl(&[
            "-n",
            "ingress-nginx",
            "get",
            "pod",
            "ingress-nginx-controller-n3",
            "-o",
            "jsonpath={.status.conditions[?(@.type=='Ready')].status}",
        ]);
        pod.out == "False"
    });
}
