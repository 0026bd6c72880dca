//! A node that lacks the Secret of an Ingress.

use serde_json::json;
use svcnet_e2e::{Lab, wait_until};

use super::{NO_RESPONSE, status};

const NODE: &str = "172.30.0.12";

#[test]
fn a_node_without_its_certificates_is_not_ready_and_presents_no_other() {
    let lab = Lab::up(&["--nodes", "2"]);
    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "cert"},
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem()},
    });
    lab.apply(&secret.to_string());

    lab.pod("a", "n2", "app=a");
    assert!(lab.kubectl(&["expose", "pod", "a", "--port=80"]).ok);
    let ingress = [
        "create",
        "ingress",
        "w",
        "--class=nginx",
        "--rule=w.test/*=a:80,tls=cert",
    ];
    assert!(lab.kubectl(&ingress).ok);

    let reports = |text: &str| {
        let readiness = lab.exec(
            "n2",
            &["curl", "-s", "--noproxy", "*", "http://127.0.0.1:10249/readyz"],
        );
        readiness.out.contains(text)
    };
    let directory = std::path::PathBuf::from(format!("/run/svcnet/labs/{}/nodes/n2", lab.name()));
    let copy = directory.join("run/ingress-secret_default_cert.json");

    wait_until("the node serves the host, and has saved the Ingress", || {
        let mut grep = std::process::Command::new("grep");
        let is_saved = grep
            .args(["-rqa", "secretName"])
            .arg(directory.join("data"))
            .status()
            .unwrap()
            .success();
        is_saved && copy.exists() && status(&lab, NODE, &["https://w.test/"]) == 200
    });

    // A reboot empties the run directory.
    for node in ["n2", "n1"] {
        assert!(lab.lab(&["node", "stop"], &[node, "--signal", "KILL"]).ok);
    }
    std::fs::remove_file(copy).unwrap();
    assert!(lab.lab(&["node", "start"], &["n2", "--no-wait"]).ok);
    wait_until("the node serves other hosts", || {
        status(&lab, NODE, &[&format!("https://{NODE}/")]) == 404
    });
    wait_until("the ingress is not ready", || {
        reports("[-]ingress failed: waiting for the Secret default/cert")
    });
    assert_eq!(status(&lab, NODE, &["https://w.test/"]), NO_RESPONSE);

    assert!(lab.lab(&["node", "start"], &["n1", "--no-wait"]).ok);
    wait_until("the ingress is ready", || reports("[+]ingress ok"));
    // Only a handshake: the backend stopped with its node, so a request would wait for the connect timeout.
    let address = format!("{NODE}:443");
    let handshake = lab.exec(
        "client",
        &[
            "openssl",
            "s_client",
            "-connect",
            &address,
            "-servername",
            "w.test",
        ],
    );
    assert!(
        handshake.out.contains(&pair.cert.pem()),
        "{}{}",
        handshake.out,
        handshake.err
    );
}
