//! Scenario 25, and what an operator inspects on a node.

use svcnet_e2e::{Lab, until, wait_until};

#[test]
fn slow_the_rules_are_readable_and_health_is_reported() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\n\
         spec: {type: NodePort, selector: {app: nginx}, ports: [{name: http, port: 80}]}\n",
    );

    let ip = lab.cluster_ip("nginx");
    let web1 = lab.pod_ip("web1");
    for node in ["n1", "n2", "n3"] {
        wait_until(&format!("the rules of {node} name the Service"), || {
            let rules = lab.exec(node, &["nft", "list", "ruleset"]);
            [ip.as_str(), &web1, "default/nginx:http"]
                .iter()
                .all(|part| rules.text().contains(part))
        });

        let json = lab.exec(node, &["nft", "-j", "list", "ruleset"]);
        let ruleset: serde_json::Value = serde_json::from_str(json.text()).unwrap();
        assert!(ruleset["nftables"].is_array());

        let ready = lab.curl(node, "http://127.0.0.1:10249/readyz");
        assert!(ready.text().contains("[+]proxy ok"), "{ready:?}");

        let metrics = lab.curl(node, "http://127.0.0.1:10249/metrics");
        assert!(
            metrics.text().contains("sync_proxy_rules_duration_seconds"),
            "{metrics:?}"
        );
    }

    assert!(lab.kubectl(&["delete", "svc", "nginx"]).ok);
    wait_until("the Service is gone from the rules", || {
        let rules = lab.exec("n2", &["nft", "list", "ruleset"]);
        !rules.text().contains("default/nginx")
    });
}

/// A pod reaches itself through its Service (11), and a client's address is kept wherever translation is not
/// required.
#[test]
fn source_addresses_are_kept_where_possible() {
    let lab = Lab::up(&[]);
    lab.pod("web1", "n2", "app=nginx");
    lab.pod("visitor", "n3", "app=visitor");
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\n\
         spec: {type: NodePort, externalTrafficPolicy: Local, selector: {app: nginx}, ports: [{port: 80}]}\n",
    );

    let url = format!("http://{}/clientip", lab.cluster_ip("nginx"));
    lab.reaches("visitor", &url.replace("/clientip", "/"), &["web1"]);
    let response = lab.curl("visitor", &url);
    assert!(
        response
            .text()
            .starts_with(&format!("{}:", lab.pod_ip("visitor"))),
        "{response:?}"
    );

    lab.reaches("web1", &url.replace("/clientip", "/"), &["web1"]);

    let port = lab.value("svc/nginx", "{.spec.ports[0].nodePort}").unwrap();
    let response = until("the node with the pod answers", || {
        let response = lab.curl("client", &format!("http://172.30.0.12:{port}/clientip"));
        response.ok.then_some(response)
    });
    assert!(
        response.text().starts_with("172.30.0.100:"),
        "policy Local keeps the client's address: {response:?}"
    );

    let elsewhere = lab.curl("client", &format!("http://172.30.0.13:{port}/"));
    assert!(
        !elsewhere.ok,
        "policy Local answers only where the pods are: {elsewhere:?}"
    );
}
