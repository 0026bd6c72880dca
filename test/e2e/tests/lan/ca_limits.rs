//! The account and the limits of a CA: Pebble, behind `ca_proxy.py`.

use serde_json::json;
use svcnet_e2e::wait_until;

use crate::lan::home::Home;

const EMAIL: &str = "--acme-email=admin@example.com";
const REQUESTS: &str = "/run/requests";
const ACCOUNT: &str =
    "kubectl -n kube-system get secret svcnet-acme-account -o jsonpath={.data.credentials} |
    base64 -d | jq -r .id";

fn start(mut home: Home) -> Home {
    // Pebble rejects some valid nonces by default, and the repeated requests would be counted.
    home.router.run("export PEBBLE_WFE_NONCEREJECT=0");
    home.start_ca("127.0.0.1");
    home.router.run(&format!(
        "python3 {} {} {} >{REQUESTS} 2>/run/proxy.log &",
        std::path::absolute("tests/lan/ca_proxy.py").unwrap().display(),
        home.pebble.path("server.crt"),
        home.pebble.path("server.key")
    ));
    home.router.until("ss -Hltn sport = 14001", "LISTEN");

    home.node
        .run("export SVCNET_ACME_SERVER=https://192.168.1.1:14001/dir");
    home.start_server(EMAIL);
    home
}

/// TLS entries for numbered Secrets. `#` in the host stands for the number.
fn entries(count: usize, host: &str) -> String {
    let entries: Vec<String> = (0..count)
        .map(|number| {
            let host = host.replace('#', &number.to_string());
            format!("{{hosts: [{host}], secretName: s{number}}}")
        })
        .collect();
    entries.join(", ")
}

/// Requests a certificate for a host that the CA can validate, and waits for it.
#[track_caller]
fn issue(home: &mut Home, name: &str) -> String {
    home.request(
        "default",
        name,
        &format!("{{hosts: [{name}.good.test], secretName: {name}}}"),
    );
    home.await_certificate("default", name)
}

#[test]
fn every_request_is_repeated_after_three_rejected_nonces() {
    let mut home = start(Home::new());
    home.router.run("touch /run/ca/nonces");
    issue(&mut home, "shop");
    assert_eq!(home.count(REQUESTS, "/order-plz"), 4);

    home.request("default", "wrong", &entries(1, "shop.wrong.test"));
    home.await_status("the CA could not validate shop.wrong.test");
}

#[test]
fn slow_failed_validations_are_limited_per_host_and_block_no_other_order() {
    let mut home = start(Home::new());
    home.node.run("kubectl create namespace red");
    home.request("red", "shop", &entries(7, "shop.wrong.test"));
    home.await_status("validations of shop.wrong.test have failed repeatedly");

    // Neither new objects nor a restart reset the count.
    home.node.run("kubectl -n red delete ingress shop");
    home.await_status("0 of 0 valid");
    home.kill_server();
    home.start_server(EMAIL);
    home.request("red", "again", "{hosts: [shop.wrong.test], secretName: again}");
    home.await_status("Secret again: validations of shop.wrong.test have failed repeatedly");
    assert_eq!(
        home.count("/run/pebble.log", "set INVALID by completed challenge"),
        2
    );

    home.hosting
        .run("nft 'table ip t { chain c { type filter hook input priority 0; tcp dport 80 drop; }; }'");
    home.request("default", "many", &entries(20, "h#.silent.test"));
    wait_until("the silent hosts are ordered", || {
        home.count(REQUESTS, "order-plz.*silent") > 0
    });
    issue(&mut home, "blog");
    assert!(home.count(REQUESTS, "order-plz.*silent") < 20);
}

#[test]
fn slow_a_secret_that_keeps_being_deleted_gets_five_certificates() {
    let mut home = start(Home::new());
    issue(&mut home, "shop");
    for _ in 0..4 {
        home.node.run("kubectl delete secret shop");
        home.await_certificate("default", "shop");
    }

    home.node.run("kubectl delete secret shop");
    home.await_status("the same hosts got 5 certificates within a week");
    assert_eq!(home.count(REQUESTS, "order-plz"), 5);
}

#[test]
fn slow_a_rate_limit_stops_all_orders_and_outlasts_a_restart() {
    let mut home = start(Home::new());
    home.router.run("touch /run/ca/limit");
    home.request("default", "many", &entries(30, "h#.good.test"));
    let status = home.await_status("too many new orders from this account");
    assert!(status.contains("next attempt at"), "{status}");
    home.node.until(
        "kubectl -n ingress-nginx get configmap svcnet-acme -o yaml",
        "limitedNamespaces\":{\"default",
    );

    home.kill_server();
    home.start_server(EMAIL);
    home.node.run("kubectl delete ingress many");
    home.request("default", "blog", "{hosts: [blog.good.test], secretName: blog}");
    home.await_status("Secret blog: the CA limits the rate, so the namespace's orders wait");
    assert_eq!(home.count(REQUESTS, "order-plz"), 1);

    // The limit may have been that of one domain. When a second namespace meets it, the others wait too.
    home.node
        .run("kubectl create namespace red && kubectl create namespace blue");
    home.request("red", "many", &entries(5, "r#.good.test"));
    home.await_status("too many new orders from this account");
    home.request("blue", "blog", "{hosts: [blue.good.test], secretName: blog}");
    home.await_status("so all new requests wait");
    assert_eq!(home.count(REQUESTS, "order-plz"), 2);
}

#[test]
fn slow_the_account_is_bound_updated_and_replaced() {
    let key = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W";
    let mut home = Home::new();
    home.pebble.set("externalAccountBindingRequired", json!(true));
    home.pebble
        .set("externalAccountMACKeys", json!({"customer": key}));
    home.pebble.set("domainBlocklist", json!(["blocked.test"]));
    let mut home = start(home);

    home.request(
        "default",
        "first",
        "{hosts: [first.good.test], secretName: first}",
    );
    let status = home.await_status("kube-system/svcnet-acme-eab");
    assert!(!status.contains("port 80"), "{status}");
    home.set_secret("svcnet-acme-eab", &format!("key-id=customer hmac-key={key}"));
    home.await_certificate("default", "first");
    let account = home.node.run(ACCOUNT);

    home.kill_server();
    home.start_server("--acme-email=new@example.com");
    issue(&mut home, "second");
    assert_eq!(home.node.run(ACCOUNT), account);
    assert!(home.count(REQUESTS, "my-account.*mailto:new@example.com") > 0);

    // The same Pebble without the proxy counts as another CA.
    home.kill_server();
    home.start_server(&format!("{EMAIL} --acme-server={}", home.pebble.url()));
    home.await_status("2 of 2 valid");
    issue(&mut home, "staging");
    assert_ne!(home.node.run(ACCOUNT), account);
    home.kill_server();
    home.start_server(EMAIL);
    issue(&mut home, "back");
    assert_eq!(home.node.run(ACCOUNT), account);

    home.router.run(&format!("echo {account} >/run/ca/deactivated"));
    issue(&mut home, "third");
    assert_ne!(home.node.run(ACCOUNT), account);

    home.request(
        "default",
        "blocked",
        "{hosts: [blocked.test], secretName: blocked}",
    );
    home.await_status("remove the host that the CA refuses");
}

#[test]
fn slow_a_certificate_is_replaced_when_the_ca_suggests_it() {
    let mut home = start(Home::new());
    home.router.run("touch /run/ca/revoked");
    issue(&mut home, "shop");

    wait_until("both certificates are asked about", || {
        home.count(REQUESTS, "^/renewal-info/") == 2
    });
    let first = home.router.run(&format!(
        "grep -m1 ^/renewal-info/ {REQUESTS} | cut -d' ' -f1 | cut -d/ -f3"
    ));
    assert_eq!(
        home.count(REQUESTS, &format!(r#"order-plz.*"replaces": "{first}""#)),
        1
    );
    assert_eq!(home.count(REQUESTS, "order-plz"), 2);
}
