//! Certificates by DNS-01. Pebble validates them against Knot, while the box's resolver has another view.

use svcnet_e2e::wait_until;

use crate::home::{Home, PRIMARY, SECONDARY};

const SECRET: &str = "svcnet-acme-dns";
const WILDCARD: &str = "--acme-wildcard=example.com";
const CHALLENGE: &str = "_acme-challenge.example.com";
const TSIG_SECRET: &str = "dGhlIHNlY3JldCBvZiB0aGUga2V5IG5hbWVkIGFjbWU=";
const CLOUDFLARE: &str = "provider=cloudflare api-token=YOUR-TOKEN";

fn home(flags: &str) -> Home {
    let mut home = Home::new();
    home.start_ca(SECONDARY);
    home.start_server(flags);
    home
}

fn rfc2136(secret: &str) -> String {
    format!("provider=rfc2136 server={PRIMARY} tsig-key-name=acme tsig-secret={secret}")
}

/// Runs `zone-freeze` or `zone-thaw`, which stop and resume the zone transfers.
fn control_secondary(home: &mut Home, command: &str) {
    home.hosting.run(&format!(
        "knotc -b -s /run/dns/secondary/knot.sock {command} example.com"
    ));
}

fn set_mode(home: &mut Home, mode: &str) {
    home.hosting.run(&format!("echo {mode} >/run/dns/mode"));
}

/// Waits until only the record of another program remains, and svcnet knows of no others.
#[track_caller]
fn await_removal(home: &mut Home) {
    wait_until("the records are removed", || home.txt(CHALLENGE) == ["foreign"]);
    home.node.until(
        "kubectl -n ingress-nginx get configmap svcnet-acme -o jsonpath='records={.data.records}'",
        "records=[]",
    );
}

#[test]
fn a_wildcard_certificate_by_rfc_2136_becomes_the_default() {
    let mut home = home(WILDCARD);
    home.node.run(
        "svcnet pod run web --label app=web --container-port 80 >/dev/null 2>&1 &
        kubectl create service clusterip web --tcp 80 &&
        kubectl create ingress app --rule 'app.example.com/*=web:80'",
    );
    let status = home.await_status("[AcmeDnsMisconfigured]");
    assert!(
        status.contains("create secret generic svcnet-acme-dns"),
        "{status}"
    );

    home.set_secret(SECRET, &rfc2136("d3Jvbmc="));
    home.await_status("tsig-secret is wrong (BADSIG)");
    home.node.until(
        r"svcnet why outside https://app.example.com | tr -s ' \n' ' '",
        "tsig-secret is wrong",
    );

    // The CA is not asked while one of the zone's servers lacks the records.
    control_secondary(&mut home, "zone-freeze");
    home.set_secret(SECRET, &format!("{} propagation-timeout=3", rfc2136(TSIG_SECRET)));
    home.await_status("did not appear on ns2.example.com");
    assert_eq!(home.count("/run/pebble.log", "Pulled a task"), 0);
    await_removal(&mut home);

    home.set_secret(
        SECRET,
        &format!("{} propagation-timeout=80", rfc2136(TSIG_SECRET)),
    );
    wait_until("the apex and the wildcard have a value", || {
        home.txt(CHALLENGE).len() == 3
    });
    control_secondary(&mut home, "zone-thaw");

    home.node.until("curl -sS https://app.example.com", "web");
    home.node.until("curl -sSi https://example.com", " 404");
    await_removal(&mut home);
    home.node.until("svcnet status", "1 of 1 valid");

    // The CA would reuse the authorization of the apex for any namespace.
    home.request("default", "apex", "{hosts: [example.com], secretName: apex}");
    home.await_status("the host example.com is reserved for --acme-wildcard");
    home.node.run("kubectl delete ingress apex");

    let can_read = "kubectl -n kube-system auth can-i --as system:node:box --as-group system:nodes get";
    assert_eq!(
        home.node.run(&format!("{can_read} secret/svcnet-wildcard-tls")),
        "yes"
    );
    assert!(
        home.node
            .run(&format!("{can_read} secret/{SECRET}; :"))
            .starts_with("no")
    );
    assert!(!home.node.run("cat /run/server.log").contains(TSIG_SECRET));

    // Without the flag, the ingress returns to its own certificate.
    home.kill_server();
    home.start_server("--acme-email=admin@example.com");
    home.node.until(
        "curl -skv https://app.example.com",
        "svcnet ingress default certificate",
    );
}

#[test]
fn namespaces_order_only_their_domains_and_cnames_are_followed() {
    let mut home = home(
        "--acme-email=admin@example.com --acme-dns-domains=alias.example.com,dyn.example.com \
         --acme-allow=default=example.com,red=red.example.com",
    );
    home.set_secret(SECRET, &rfc2136(TSIG_SECRET));

    // web.example.com is validated by HTTP-01, in the same order.
    let tls = r#"{hosts: [alias.example.com, "*.alias.example.com", web.example.com], secretName: alias}"#;
    home.request("default", "alias", tls);
    home.await_certificate("default", "alias");
    wait_until("the records are removed", || {
        home.txt("alias.challenges.example.com").is_empty()
    });

    home.set_secret(SECRET, "provider=route53");
    home.await_status("the previous settings stay in effect");

    // The wildcard CNAME of this domain points to a zone that the provider lacks.
    home.request(
        "default",
        "dyn",
        "{hosts: [nas.dyn.example.com], secretName: dyn}",
    );
    home.await_certificate("default", "dyn");

    home.node.run("kubectl create namespace red");
    home.request(
        "red",
        "greedy",
        r#"{hosts: ["*.dyn.example.com"], secretName: greedy}"#,
    );
    let status = home.await_status("the namespace red may not order *.dyn.example.com");
    assert!(status.contains("--acme-allow"), "{status}");
    assert_eq!(home.node.run("kubectl -n red get secrets -o name"), "");
}

#[test]
fn cloudflare_may_reject_the_token_and_limit_the_rate() {
    let mut home = home(WILDCARD);
    home.set_secret(SECRET, "provider=cloudflare api-token=expired");
    let status = home.await_status("Invalid access token (code 9109)");
    assert!(status.contains("check the credentials"), "{status}");
    assert!(!status.contains("AcmeRecordNotRemoved"), "{status}");

    set_mode(&mut home, "limit");
    home.hosting.run(": >/run/dns/requests");
    home.set_secret(SECRET, CLOUDFLARE);
    home.await_status("the DNS provider limits the rate");
    set_mode(&mut home, "read-only");

    home.await_certificate("kube-system", "svcnet-wildcard-tls");
    home.await_status("[AcmeRecordNotRemoved]");
    assert_eq!(home.txt(CHALLENGE).len(), 3);

    set_mode(&mut home, "");
    await_removal(&mut home);
    home.hosting.run("grep 'dns_records.*page=2' /run/dns/requests");
    home.node.until("svcnet status", "1 of 1 valid");

    let foreign = home.hosting.run(&format!(
        "curl -sSk -H 'Authorization: Bearer YOUR-TOKEN' \
          https://{PRIMARY}/client/v4/zones/023e105f4ecef8ad9ca31a8372d0c353/dns_records |
        jq .result_info.total_count"
    ));
    assert_eq!(foreign, "55");
}

#[test]
fn the_records_of_a_killed_server_are_removed_even_if_dns_01_is_disabled() {
    let mut home = home(WILDCARD);
    control_secondary(&mut home, "zone-freeze");
    home.set_secret(SECRET, CLOUDFLARE);
    wait_until("the records exist", || home.txt(CHALLENGE).len() == 3);

    home.kill_server();
    home.start_server("--acme-email=admin@example.com");
    await_removal(&mut home);
}

#[test]
fn a_record_that_httpreq_creates_after_the_timeout_is_removed() {
    let mut home = home(WILDCARD);
    let endpoint = format!("provider=httpreq endpoint=http://{PRIMARY}/dns username=lego");
    home.set_secret(SECRET, &format!("{endpoint} password=wrong"));
    home.await_status("401 Unauthorized");

    set_mode(&mut home, "slow");
    home.hosting.run(": >/run/dns/requests");
    home.set_secret(SECRET, &format!("{endpoint} password=secret"));
    home.await_status("no response within 30s");
    set_mode(&mut home, "");

    home.await_certificate("kube-system", "svcnet-wildcard-tls");
    wait_until("only the late record remains", || home.txt(CHALLENGE).len() == 2);
    await_removal(&mut home);
}
