//! DNS over TLS, with Unbound.

use std::path::Path;

use serde_json::json;
use svcnet_e2e::{Lab, Machine, wait_until};
use tempfile::TempDir;

use crate::lan::{await_healthy_status, await_output, kubectl, restart};

const SECURE: &str = "192.0.2.7";
/// The answer of the node's plain resolver.
const PLAIN: &str = "192.0.2.66";
const CONNECTIONS: &str = "ss -Htn state established '( sport = :853 )'";

/// Creates the self-signed certificates `dns.crt` and `other.crt`, both for the name `dns.test`.
fn certificates() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for name in ["dns", "other"] {
        let output = std::process::Command::new("openssl")
            .args([
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:P-256",
                "-nodes",
            ])
            .args([
                "-subj",
                &format!("/CN={name}"),
                "-addext",
                "subjectAltName=DNS:dns.test",
            ])
            .args(["-addext", "basicConstraints=critical,CA:FALSE"])
            .args(["-keyout", &format!("{name}.key"), "-out", &format!("{name}.crt")])
            .current_dir(directory.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    directory
}

/// Starts Unbound with a certificate. It answers all names below `example.com` itself.
fn start_unbound(machine: &mut Machine, directory: &Path, certificate: &str) {
    let file = directory.join(certificate);
    let file = file.display();
    machine.run(&format!(
        r#"echo 'server:
          interface: 172.30.0.100@853
          access-control: 172.30.0.0/24 allow
          tls-service-pem: {file}.crt
          tls-service-key: {file}.key
          username: ""
          chroot: ""
          pidfile: ""
          use-syslog: no
          local-zone: "." static
          local-zone: "example.com." redirect
          local-data: "example.com. A {SECURE}"' >/run/unbound.conf
        unbound -d -c /run/unbound.conf >/run/unbound.log 2>&1 & unbound=$!"#
    ));
    machine.until("cat /run/unbound.log", "start of service");
}

fn set_forward(lab: &Lab, directory: &Path, target: &str, server_name: &str) {
    let forward =
        format!("forward . {target} {{\ntls_servername {server_name}\ntls /etc/coredns/custom/ca\n}}");
    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
        "data": {
            "upstream.override": forward,
            "ca": std::fs::read_to_string(directory.join("dns.crt")).unwrap(),
        },
    });
    lab.apply(&map.to_string());
}

/// Waits until a name that is not cached resolves to `expected`.
#[track_caller]
fn await_answer(lab: &Lab, label: &str, expected: &str) {
    let mut attempt = 0;
    wait_until(&format!("{label} resolves to {expected}"), || {
        attempt += 1;
        lab.dig("n1", &[&format!("{label}{attempt}.example.com")]) == [expected]
    });
}

#[track_caller]
fn assert_fails_closed(lab: &Lab, label: &str, cause: &str) {
    assert!(!await_output(lab, &["status"], &["[DnsResolverFailed]", cause]).ok);
    let name = format!("{label}.example.com");
    assert_eq!(lab.dig_status("n1", &["+time=10", &name]), "SERVFAIL");
}

#[test]
fn unbound_gets_queries_over_tls_and_its_failures_never_lead_to_plain_text() {
    let directory = certificates();
    let directory = directory.path();
    let lab = Lab::up(&["--nodes=1", "--agent-arg=--upstream-dns=172.30.0.100"]);
    let mut router = Machine::of(&lab, "client");
    router.run(&format!(
        "dnsmasq -C /dev/null --no-resolv --address=/example.com/{PLAIN}"
    ));
    start_unbound(&mut router, directory, "dns");
    await_answer(&lab, "plain", PLAIN);

    set_forward(&lab, directory, "grpc://172.30.0.100", "dns.test");
    await_output(&lab, &["status"], &["[DnsEntriesInvalid]", "Its queries fail"]);
    assert_eq!(lab.dig_status("n1", &["first.example.com"]), "SERVFAIL");

    set_forward(&lab, directory, "tls://172.30.0.100", "dns.test");
    await_answer(&lab, "secure", SECURE);
    let connection = router.run(&format!("{CONNECTIONS} | awk '{{print $4}}'"));
    let burst = "seq 50 | xargs -P 10 -I N dig @10.96.0.10 +short N.example.com";
    assert_eq!(
        lab.exec("n1", &["sh", "-c", burst])
            .text()
            .matches(SECURE)
            .count(),
        50
    );
    assert_eq!(connection.lines().count(), 1, "{connection}");
    assert_eq!(
        router.run(&format!("{CONNECTIONS} | awk '{{print $4}}'")),
        connection
    );

    set_forward(&lab, directory, "grpc://172.30.0.100", "dns.test");
    assert!(!await_output(&lab, &["status"], &["[DnsEntriesInvalid]", "grpc://"]).ok);
    restart(&lab, "n1");
    await_answer(&lab, "kept", SECURE);

    set_forward(&lab, directory, "tls://172.30.0.100", "wrong.test");
    assert_fails_closed(&lab, "name", "not valid for name");
    await_output(
        &lab,
        &["why", "n1", "why.example.com:443"],
        &["not valid for name"],
    );

    set_forward(&lab, directory, "tls://172.30.0.100", "dns.test");
    await_healthy_status(&lab);
    router.run("kill -STOP $unbound");
    for name in ["a.example.com", "b.example.com"] {
        assert_eq!(lab.dig_status("n1", &["+time=10", name]), "SERVFAIL");
    }
    assert_fails_closed(&lab, "hang", "no response");

    router.run("kill -KILL $unbound; wait $unbound; :");
    start_unbound(&mut router, directory, "other");
    assert_fails_closed(&lab, "issuer", "UnknownIssuer");

    router.run("kill -KILL $unbound; wait $unbound; :");
    start_unbound(&mut router, directory, "dns");
    await_answer(&lab, "recovered", SECURE);
    await_healthy_status(&lab);

    kubectl(&lab, "-n kube-system delete configmap coredns-custom");
    await_answer(&lab, "removed", PLAIN);
}

#[test]
fn slow_the_flag_for_upstreams_accepts_tls_also_in_the_keeper() {
    let directory = certificates();
    let ca = directory.path().join("dns.crt");
    let lab = Lab::up(&[
        "--nodes=1",
        "--agent-arg=--upstream-dns=tls://172.30.0.100%dns.test:8853,tls://172.30.0.100%dns.test",
        &format!("--agent-arg=--upstream-dns-ca-file={}", ca.display()),
    ]);
    let mut router = Machine::of(&lab, "client");
    start_unbound(&mut router, directory.path(), "dns");

    await_answer(&lab, "second", SECURE);
    let parts = [
        "forwarded to tls://172.30.0.100:853 (dns.test)",
        ":8853 (dns.test) fails: cannot connect",
    ];
    await_output(&lab, &["status"], &parts);

    lab.lab(&["node", "stop"], &["n1", "--keep-pods"]).text();
    assert_eq!(lab.dig("n1", &["keeper.example.com"]), [SECURE]);
}
