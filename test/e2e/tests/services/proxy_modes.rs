//! Scenarios 24, 26 and 27: proxy modes, the fallback for a mode that the kernel lacks, and switching at run
//! time.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use svcnet_e2e::{CommandOutput, Lab, binary, until, wait_until};

const NGINX: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  type: NodePort
  selector: {app: nginx}
  ports: [{port: 80, targetPort: 80}]
";

fn tables(lab: &Lab, node: &str) -> String {
    let list = lab.exec(node, &["nft", "list", "tables"]);
    list.text().to_string()
}

/// Addresses that userspace relays have made local.
fn local_routes(lab: &Lab, node: &str) -> String {
    let list = lab.exec(node, &["ip", "route", "show", "table", "local", "proto", "115"]);
    list.text().to_string()
}

fn has_table(lab: &Lab, node: &str, table: &str) -> bool {
    tables(lab, node)
        .lines()
        .any(|line| line.strip_prefix("table ") == Some(table))
}

fn is_nftables(lab: &Lab, node: &str) -> bool {
    has_table(lab, node, "ip svcnet") && local_routes(lab, node).is_empty()
}

fn is_userspace(lab: &Lab, node: &str, ip: &str) -> bool {
    !has_table(lab, node, "ip svcnet")
        && !has_table(lab, node, "ip6 svcnet")
        && local_routes(lab, node).contains(ip)
}

fn svcnet_on_n1(lab: &Lab, arguments: &[&str]) -> CommandOutput {
    let binary = binary().to_string_lossy().into_owned();
    lab.exec("n1", &[&[binary.as_str()], arguments].concat())
}

/// Returns the number of requests, all of which have succeeded.
fn request_until_stopped(lab: &Lab, from: &str, url: &str, stop: &AtomicBool) -> usize {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let response = lab.curl(from, url);
        let at = jiff::Timestamp::now();
        assert!(response.out.starts_with("web"), "{at}: {from}: {response:?}");
        count += 1;
    }
    count
}

/// A client connects without pause while the ConfigMap goes through all modes: no connection fails, and a
/// long-lived one survives. Nothing of the previous mode remains.
#[test]
fn slow_the_config_map_switches_every_node_without_an_interruption() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.pod("visitor", "n2", "app=visitor");
    lab.apply(NGINX);

    let ip = lab.cluster_ip("nginx");
    let url = format!("http://{ip}/");
    let port = lab.value("svc/nginx", "{.spec.ports[0].nodePort}").unwrap();
    let outside = format!("http://172.30.0.12:{port}/");
    lab.reaches("visitor", &url, &["web1", "web2"]);
    lab.reaches("client", &outside, &["web1", "web2"]);
    for node in ["n1", "n2", "n3"] {
        assert!(is_nftables(&lab, node), "the default");
    }

    let stop = AtomicBool::new(false);
    let mut request_count = 0;
    std::thread::scope(|threads| {
        let clients = [
            threads.spawn(|| request_until_stopped(&lab, "visitor", &url, &stop)),
            threads.spawn(|| request_until_stopped(&lab, "client", &outside, &stop)),
        ];
        let switched =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| switch_modes(&lab, &ip, &url)));
        stop.store(true, Ordering::Relaxed);

        for client in clients {
            request_count += client.join().expect("no connection fails");
        }
        switched.expect("the modes take turns");
    });
    assert!(request_count > 20);
}

/// An open connection from the pod `visitor` to the Service.
struct Connection {
    process: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl Connection {
    fn open(lab: &Lab, ip: &str) -> Self {
        let mut process = lab
            .exec_command("visitor", &["nc", ip, "80"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            requests: process.stdin.take().unwrap(),
            responses: BufReader::new(process.stdout.take().unwrap()),
            process,
        }
    }

    /// The name of the pod at the other end.
    fn hostname(&mut self) -> String {
        self.requests.write_all(b"hostname\n").unwrap();
        let mut line = String::new();
        self.responses.read_line(&mut line).unwrap();
        line.trim().to_string()
    }

    fn close(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn switch_modes(lab: &Lab, ip: &str, url: &str) {
    let mut translated = Connection::open(lab, ip);
    let first = translated.hostname();
    assert!(first.starts_with("web"), "{first}");

    lab.set_proxy_mode("userspace");
    for node in ["n1", "n2", "n3"] {
        wait_until(&format!("{node} uses relays"), || is_userspace(lab, node, ip));
    }
    assert_eq!(translated.hostname(), first, "a translated connection survives");
    lab.reaches("n1", url, &["web1", "web2"]);
    assert_relays_are_reported(lab, ip);

    let mut relayed = Connection::open(lab, ip);
    let second = relayed.hostname();
    assert!(second.starts_with("web"), "{second}");

    lab.set_proxy_mode("");
    wait_until("n1 uses nftables", || is_nftables(lab, "n1"));
    wait_until("n2 uses nftables", || has_table(lab, "n2", "ip svcnet"));
    assert_eq!(relayed.hostname(), second, "a relayed connection survives");
    assert_eq!(translated.hostname(), first);
    lab.reaches("n1", url, &["web1", "web2"]);

    relayed.close();
    wait_until("n2 keeps nothing for connections that have ended", || {
        is_nftables(lab, "n2")
    });
    let arp = lab.exec("n2", &["sysctl", "-n", "net.ipv4.conf.all.arp_ignore"]);
    assert_eq!(arp.text(), "0");
    translated.close();
}

fn assert_relays_are_reported(lab: &Lab, ip: &str) {
    wait_until("nothing differs", || {
        let diff = svcnet_on_n1(lab, &["proxy", "diff"]);
        diff.ok && diff.out.contains("the kernel is up to date:")
    });

    let ruleset = svcnet_on_n1(lab, &["proxy", "ruleset"]);
    assert!(
        ruleset.text().contains(&format!("listening: {ip}:80 tcp")),
        "{ruleset:?}"
    );
    let why = svcnet_on_n1(lab, &["why", "n1", "nginx:80"]);
    assert!(why.ok && why.out.contains("a socket is listening"), "{why:?}");
}

/// ipvs is requested where the kernel lacks it: everything works, and the log, the Node, its Events and
/// `svcnet status` say so. An invalid mode changes nothing, and is reported on the ConfigMap.
#[test]
fn an_unsupported_proxy_mode_falls_back() {
    let lab = Lab::up(&["--nodes", "1", "--server-arg=--proxy-mode=ipvs"]);
    lab.pod("web1", "n1", "app=nginx");
    lab.apply(NGINX);
    lab.reaches("n1", &format!("http://{}/", lab.cluster_ip("nginx")), &["web1"]);

    let message = until("the Node has the condition", || {
        lab.value(
            "node/n1",
            "{.status.conditions[?(@.type==\"ProxyMode\")].message}",
        )
    });
    assert!(
        message.starts_with("asked for ipvs, using nftables: no ipvs: "),
        "{message}"
    );
    assert_eq!(
        lab.value("node/n1", "{.status.conditions[?(@.type==\"ProxyMode\")].status}")
            .as_deref(),
        Some("False")
    );

    let describe = until("kubectl describe shows the Event", || {
        let text = lab.kubectl(&["describe", "node", "n1"]).out;
        text.contains("ProxyModeFallback").then_some(text)
    });
    assert!(describe.contains("using nftables"), "{describe}");

    let status = svcnet_on_n1(&lab, &["status"]);
    assert!(
        status
            .out
            .contains("n1: proxy mode: asked for ipvs, using nftables"),
        "{status:?}"
    );

    // The check does not try the module dummy, which may be all that the kernel lacks.
    let check = svcnet_on_n1(&lab, &["check", "--proxy-mode=ipvs"]);
    assert_eq!(
        check.out.contains("the proxy will use nftables instead"),
        message.contains("module ip_vs"),
        "{check:?}"
    );

    let log = lab.lab(&["logs"], &["n1"]).out;
    let warnings = log
        .matches("this host does not support the configured proxy mode")
        .count();
    assert_eq!(warnings, 1, "{log}");

    lab.set_proxy_mode("ipsv");
    wait_until("the ConfigMap has an Event", || {
        let events = lab
            .kubectl(&["-n", "kube-system", "get", "events", "-o", "wide"])
            .out;
        events.contains("InvalidProxyConfiguration") && events.contains("ipsv")
    });
    assert!(is_nftables(&lab, "n1"), "the last good mode stays");

    lab.set_proxy_mode("nftables");
    wait_until("the requested mode is active", || {
        let status = lab.value("node/n1", "{.status.conditions[?(@.type==\"ProxyMode\")].status}");
        status.as_deref() == Some("True")
    });
}

struct HealthResponse {
    code: u16,
    /// The head and the body.
    text: String,
}

/// Requests a node's health check port from the client; `None` without a response.
fn health_check(lab: &Lab, node_address: &str, port: &str) -> Option<HealthResponse> {
    let url = format!("http://{node_address}:{port}/");
    let curl = ["curl", "-si", "--max-time", "5", "--noproxy", "*", &url];
    let text = lab.exec("client", &curl).out;

    let (code, _) = text.strip_prefix("HTTP/1.1 ")?.split_once(' ')?;
    let code = code.parse().ok()?;
    Some(HealthResponse { code, text })
}

/// What load balancers query: the node's /healthz, and the health check of a Service with policy Local.
#[test]
fn health_endpoints_match_kube_proxy() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    lab.apply(
        "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\n\
         metadata: {name: pool, namespace: metallb-system}\n\
         spec: {addresses: [172.30.0.200-172.30.0.210]}\n",
    );
    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: nginx}\n\
         spec: {type: LoadBalancer, externalTrafficPolicy: Local, \
         selector: {app: nginx}, ports: [{port: 80}]}\n",
    );

    let port = until("a port for health checks", || {
        lab.value("svc/nginx", "{.spec.healthCheckNodePort}")
    });

    let with_endpoint = until("the node with the pod reports healthy", || {
        health_check(&lab, "172.30.0.12", &port).filter(|response| response.code == 200)
    });
    for expected in [
        "x-load-balancing-endpoint-weight: 1",
        r#""localEndpoints":1"#,
        r#""serviceProxyHealthy":true"#,
    ] {
        assert!(with_endpoint.text.contains(expected), "{}", with_endpoint.text);
    }

    let without_endpoint = until("the other node answers, too", || {
        health_check(&lab, "172.30.0.11", &port)
    });
    let text = &without_endpoint.text;
    assert_eq!(without_endpoint.code, 503, "{text}");
    assert!(text.contains(r#""localEndpoints":0"#), "{text}");

    wait_until("the node is eligible for load balancers", || {
        let healthz = lab.curl("client", "http://172.30.0.12:10256/healthz");
        let body: serde_json::Value = serde_json::from_str(healthz.text()).unwrap();
        body["nodeEligible"] == true
    });

    assert!(
        lab.kubectl(&[
            "taint",
            "node",
            "n2",
            "ToBeDeletedByClusterAutoscaler=1:NoSchedule"
        ])
        .ok
    );
    wait_until("a node that is being deleted is not eligible", || {
        let healthz = lab.curl("client", "http://172.30.0.12:10256/healthz");
        healthz.out.contains("\"nodeEligible\": false")
    });

    assert!(
        lab.curl("client", "http://172.30.0.12:10256/livez")
            .text()
            .contains("lastUpdated")
    );
    metrics_are_named_as_kube_proxys(&lab);
}

fn metrics_are_named_as_kube_proxys(lab: &Lab) {
    // Metrics are updated after the change is programmed.
    let no_local_endpoints =
        "kubeproxy_sync_proxy_rules_no_local_endpoints_total{traffic_policy=\"external\"} 1";
    let metrics = until("the Service without endpoints here is counted", || {
        let metrics = lab.curl("n1", "http://127.0.0.1:10249/metrics");
        metrics.text().contains(no_local_endpoints).then_some(metrics)
    });
    for name in [
        "kubeproxy_sync_proxy_rules_duration_seconds",
        "kubeproxy_network_programming_duration_seconds",
        "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
        "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
        "kubeproxy_sync_proxy_rules_service_changes_total",
        "kubeproxy_sync_proxy_rules_service_changes_pending",
        "kubeproxy_sync_proxy_rules_endpoint_changes_total",
        "kubeproxy_sync_proxy_rules_endpoint_changes_pending",
    ] {
        assert!(metrics.text().contains(name), "{name} in {}", metrics.out);
    }
}
