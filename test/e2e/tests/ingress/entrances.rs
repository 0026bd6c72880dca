//! Entrances: a private host answers at the address of its class, and nowhere else.

use serde_json::json;
use svcnet_e2e::{CommandOutput, Lab, binary, until, wait_until};

use super::{NO_RESPONSE, POOL, addresses_of, get, status};

const NODE: &str = "172.30.0.11";
const PUBLIC: &str = "172.30.0.240";
const PRIVATE: &str = "172.30.0.250";
const CHALLENGE: &str = "http://w.test/.well-known/acme-challenge/token";

const CLASS: &str = "
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: private
  annotations: {metallb.io/loadBalancerIPs: 172.30.0.250}
spec: {controller: svcnet.io/entrance}
";

/// The private host is `w.test`, and the public one `blog.test`.
const OBJECTS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: admin
  annotations: {nginx.ingress.kubernetes.io/ssl-redirect: 'false'}
spec:
  ingressClassName: private
  tls: [{hosts: [w.test], secretName: admin}]
  rules:
  - host: w.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: admin, port: {number: 80}}}}]}
  - host: admin.lab.home.arpa
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: admin, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: blog}
spec:
  ingressClassName: nginx
  rules:
  - host: blog.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: blog, port: {number: 80}}}}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: svcnet-acme, namespace: ingress-nginx}
data: {challenge.token: the-response}
";

fn start(args: &[&str]) -> Lab {
    let lab = Lab::up(args);
    for name in ["admin", "blog"] {
        lab.pod(name, "n1", &format!("app={name}"));
        assert!(lab.kubectl(&["expose", "pod", name, "--port=80"]).ok);
    }

    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "admin"},
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem()},
    });
    lab.apply(&secret.to_string());
    lab.apply(CLASS);
    lab.apply(OBJECTS);
    lab
}

fn svcnet(lab: &Lab, arguments: &[&str]) -> CommandOutput {
    let program = binary().to_string_lossy().into_owned();
    lab.exec("n1", &[&[program.as_str()], arguments].concat())
}

/// A value of the entrance's Service, or of its EndpointSlices.
fn entrance_value(lab: &Lab, kind: &str, path: &str) -> String {
    let output = format!("--output=jsonpath={path}");
    let arguments = [
        "-n",
        "ingress-nginx",
        "get",
        kind,
        "-l",
        "svcnet.io/entrance=private",
        &output,
    ];
    lab.kubectl(&arguments).out.trim().to_string()
}

fn has_private_certificate(lab: &Lab, address: &str) -> bool {
    let command = format!(
        "openssl s_client -connect {address}:443 -servername w.test </dev/null 2>/dev/null |
         openssl x509 -noout -ext subjectAltName"
    );
    lab.exec("client", &["sh", "-c", &command])
        .text()
        .contains("DNS:w.test")
}

fn await_entrances(lab: &Lab) {
    wait_until("the private host is served", || {
        get(lab, PRIVATE, &["http://w.test/"]) == "admin"
    });
    wait_until("the public host is served", || {
        get(lab, PUBLIC, &["-H", "Host: blog.test", "http://w.test/"]) == "blog"
    });
}

#[track_caller]
fn assert_refuses_private_host(lab: &Lab, address: &str) {
    let requests: [&[&str]; 6] = [
        &["http://w.test/"],
        &["--http2-prior-knowledge", "http://w.test/"],
        &["--http1.1", "https://w.test/"],
        &["--http2", "https://w.test/"],
        &[
            "-H",
            "Host: blog.test",
            "--request-target",
            "http://w.test/",
            "http://w.test/",
        ],
        &[CHALLENGE],
    ];
    for request in requests {
        assert_eq!(status(lab, address, request), 404, "{request:?} at {address}");
    }
    assert!(!has_private_certificate(lab, address));
}

/// The entrance's ports are open on the node, but serve only its Service.
#[track_caller]
fn assert_no_bypass(lab: &Lab) {
    let port = entrance_value(lab, "services", "{.items[0].spec.ports[0].targetPort}");
    let url = format!("http://{NODE}:{port}/");
    let request = ["-H", "Host: w.test", url.as_str()];

    wait_until("the node itself reaches the port", || {
        let command = [&["curl", "-s", "--max-time", "5", "--noproxy", "*"], &request[..]].concat();
        lab.exec("n1", &command).out.trim() == "admin"
    });
    assert_eq!(status(lab, NODE, &request), NO_RESPONSE);
    assert_eq!(
        entrance_value(lab, "services", "{.items[0].spec.ports[*].nodePort}"),
        ""
    );
}

#[test]
fn a_single_box_serves_a_private_host_only_at_its_entrance() {
    let lab = start(&["--nodes=1", "--agent-arg=--lan-zone=lab.home.arpa"]);

    wait_until("status reports the pending address", || {
        svcnet(&lab, &["status"])
            .out
            .contains("so the entrance private is unreachable")
    });
    wait_until("the node serves the public host", || {
        get(&lab, NODE, &["-H", "Host: blog.test", "http://w.test/"]) == "blog"
    });
    assert_refuses_private_host(&lab, NODE);
    assert_no_bypass(&lab);
    lab.assert_unset("ingress/admin", "{.status.loadBalancer.ingress}");

    // The address of the LAN zone comes from the same pool.
    let annotation = format!("metallb.io/loadBalancerIPs={PUBLIC}");
    lab.kubectl(&[
        "-n",
        "ingress-nginx",
        "annotate",
        "service/ingress-nginx-controller",
        &annotation,
    ])
    .text();
    lab.kubectl(&[
        "-n",
        "kube-system",
        "annotate",
        "service/lan-dns",
        "metallb.io/loadBalancerIPs=172.30.0.245",
    ])
    .text();
    lab.apply(POOL);
    await_entrances(&lab);

    assert!(has_private_certificate(&lab, PRIVATE));
    assert_eq!(get(&lab, PRIVATE, &[CHALLENGE]), "the-response");
    assert_eq!(
        status(&lab, PRIVATE, &["-H", "Host: blog.test", "http://w.test/"]),
        404
    );
    assert_refuses_private_host(&lab, PUBLIC);
    assert_refuses_private_host(&lab, NODE);

    wait_until("the LAN name has the entrance's address", || {
        let query = [
            "dig",
            "+short",
            "@172.30.0.11",
            "-p",
            "10053",
            "admin.lab.home.arpa",
        ];
        lab.exec("client", &query).out.trim() == PRIVATE
    });
    assert_eq!(addresses_of(&lab, "admin").as_deref(), Some(PRIVATE));
    commands_name_the_entrance(&lab);

    let invalid = "service.beta.kubernetes.io/load-balancer-source-ranges=192.0.2.1";
    let refused = lab.kubectl(&["annotate", "ingressclass/private", invalid]);
    assert!(
        !refused.ok && refused.err.contains("must list CIDRs"),
        "{refused:?}"
    );

    let ranges = "service.beta.kubernetes.io/load-balancer-source-ranges=192.0.2.0/24";
    lab.kubectl(&["annotate", "ingressclass/private", ranges]).text();
    wait_until("clients outside the source ranges get no response", || {
        status(&lab, PRIVATE, &["--max-time", "1", "http://w.test/"]) == NO_RESPONSE
    });

    lab.kubectl(&["delete", "ingressclass", "private"]).text();
    wait_until("the Service and the address are gone", || {
        entrance_value(&lab, "services", "{.items[*].metadata.name}").is_empty()
            && addresses_of(&lab, "admin").is_none()
    });
    assert_eq!(status(&lab, PUBLIC, &["http://w.test/"]), 404);
}

fn commands_name_the_entrance(lab: &Lab) {
    let entrance = format!("entrance private ({PRIVATE})");

    let reached = svcnet(lab, &["why", "outside", "http://w.test/"]);
    assert!(reached.ok && reached.out.contains(&entrance), "{reached:?}");

    for address in [PUBLIC, NODE] {
        let refused = svcnet(lab, &["why", "outside", "http://w.test/", "--via", address]);
        let reason = format!("it is served only at the {entrance}");
        assert!(!refused.ok && refused.out.contains(&reason), "{refused:?}");
    }

    let report = svcnet(lab, &["ingress", "report"]);
    assert!(
        report.out.contains("default/admin\n  entrance: private\n"),
        "{report:?}"
    );
}

fn annotate_selector(lab: &Lab, selector: &str) -> CommandOutput {
    let annotation = format!("svcnet.io/node-selector={selector}");
    lab.kubectl(&["annotate", "--overwrite", "ingressclass/private", &annotation])
}

#[test]
fn an_entrance_stays_on_its_nodes_and_private_without_the_api() {
    let lab = start(&["--nodes=2", "--agent-arg=--cache-secrets-on-disk"]);
    lab.apply(POOL);
    await_entrances(&lab);

    let invalid = annotate_selector(&lab, "zone in lan");
    assert!(
        !invalid.ok && invalid.err.contains("must be a label selector"),
        "{invalid:?}"
    );

    annotate_selector(&lab, "zone=lan").text();
    wait_until("no node serves the entrance", || {
        status(&lab, PRIVATE, &["--max-time", "1", "http://w.test/"]) == NO_RESPONSE
    });
    let findings = svcnet(&lab, &["status"]);
    assert!(findings.out.contains("no node matches zone=lan"), "{findings:?}");
    let why = svcnet(&lab, &["why", "outside", "http://w.test/"]);
    assert!(why.out.contains("no node serves the entrance private"), "{why:?}");

    lab.kubectl(&["label", "node", "n2", "zone=lan"]).text();
    wait_until("only n2 serves the entrance", || {
        entrance_value(&lab, "endpointslices", "{..nodeName}") == "n2 n2"
    });
    await_entrances(&lab);

    // n1 translates the address for its pod, so that n2 receives a direct connection.
    let cluster_ip = entrance_value(&lab, "services", "{.items[0].spec.clusterIP}");
    until("a pod reaches the entrance on another node", || {
        let request = [
            "curl",
            "-s",
            "--max-time",
            "5",
            "--noproxy",
            "*",
            "-H",
            "Host: w.test",
            &cluster_ip,
        ];
        (lab.exec("blog", &request).out.trim() == "admin").then_some(())
    });

    for node in ["n1", "n2"] {
        lab.lab(&["node", "stop"], &[node, "--signal", "KILL", "--keep-pods"])
            .text();
    }
    lab.lab(&["node", "start"], &["n2", "--no-wait"]).text();

    wait_until("the entrance is served from the cache", || {
        get(&lab, PRIVATE, &["https://w.test/"]) == "admin"
    });
    assert!(has_private_certificate(&lab, PRIVATE));
    assert_refuses_private_host(&lab, "172.30.0.12");
}
