//! Access to the dashboard, and what each user may see there.

use std::io::Write as _;
use std::path::Path;

use http::StatusCode;
use serde_json::Value;
use svcnet_e2e::{CommandOutput, Lab, until, wait_until};
use svcnet_netlink::netns::OwnedNetNs;

use crate::ui::Background;
use crate::ui::browser::Browser;

const OBJECTS: &str = "---
apiVersion: v1
kind: Service
metadata: {name: cart}
spec:
  selector: {app: cart}
  ports: [{port: 80}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data:
  a.override: rewrite name cart.test cart.default.svc.cluster.local
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: limited}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: services}
rules:
- apiGroups: ['', discovery.k8s.io]
  resources: [services, nodes, endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: services}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: services}
subjects: [{kind: ServiceAccount, namespace: default, name: limited}]
";

#[test]
fn the_picture_is_reached_in_every_way() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("hidden", "n2", "app=crat");
    lab.apply(OBJECTS);

    kubectl_proxy_serves_the_page(&lab);
    each_user_sees_what_the_api_allows(&lab);
    svcnet_ui_requires_its_key(&lab);
    status_watches(&lab);
    the_host_reaches_the_lab_until_it_is_removed(&lab);
}

fn kubectl_proxy_serves_the_page(lab: &Lab) {
    let proxy = ["kubectl", "proxy", "--port=8001", "--api-prefix=/cluster/"];
    let proxy = Background::start(lab.exec_command("client", &proxy));
    proxy.await_line("Starting to serve");

    let mut browser = Browser::start(lab, "client");
    browser.open("http://127.0.0.1:8001/cluster/ui/");
    browser.await_text(".problems", "almost: hidden has app=crat");
    browser.click(".problems a", "Why?");
    browser.await_text(".verdict.bad", "no pod in its namespace");
    browser.await_text("#cluster", "172.30.0.11");

    // Only the agents know this.
    browser.open("http://127.0.0.1:8001/cluster/ui#/nodes");
    browser.await_text(".matrix", "VXLAN");
    browser.await_text("main", "DNS entries from kube-system/coredns-custom");
    assert_eq!(browser.errors, Vec::<String>::new());
}

fn curl<'a>(url: &'a str, headers: &'a [String]) -> Vec<&'a str> {
    let headers = headers.iter().flat_map(|header| ["-H", header]);
    let base = [
        "curl",
        "-skN",
        "--noproxy",
        "*",
        "-m",
        "120",
        "-w",
        "\n%{http_code}",
        url,
    ];
    base.into_iter().chain(headers).collect()
}

fn status_code(lab: &Lab, url: &str, headers: &[String]) -> StatusCode {
    let ran = lab.exec("client", &curl(url, headers));
    ran.text().lines().last().unwrap().parse().unwrap()
}

fn ui_url(path: &str) -> String {
    format!("https://172.30.0.11:6443/ui/{path}")
}

fn bearer_header(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

fn auth_headers(token: &str) -> [String; 2] {
    [bearer_header(token), "Svcnet-Page: none".to_string()]
}

/// Streams the changes that the token's user may see.
fn stream_changes(lab: &Lab, token: &str) -> Background {
    Background::start(lab.exec_command("client", &curl(&ui_url("changes"), &auth_headers(token))))
}

fn account_token(lab: &Lab, account: &str) -> String {
    lab.kubectl(&["create", "token", account]).text().to_string()
}

fn each_user_sees_what_the_api_allows(lab: &Lab) {
    assert_eq!(status_code(lab, &ui_url(""), &[]), StatusCode::UNAUTHORIZED);

    let nobody = account_token(lab, "default");
    let refusal = stream_changes(lab, &nobody).await_line("error");
    assert!(
        refusal.contains("cannot list resource") && !refusal.contains("cart"),
        "{refusal}"
    );
    let refusal = lab
        .exec(
            "client",
            &curl(&ui_url("why?from=n1&to=cart:80"), &auth_headers(&nobody)),
        )
        .out;
    assert!(refusal.contains("cannot list resource"), "{refusal}");

    let limited = stream_changes(lab, &account_token(lab, "limited"));
    let snapshot = limited.await_line("default/cart");
    assert!(
        snapshot.contains("Not shown: pods is forbidden") && !snapshot.contains("hidden"),
        "{snapshot}"
    );

    limited.await_line("require permission to list pods");

    let created = lab.exec(
        "n1",
        &["svcnet", "token", "create", "--role", "viewer", "--user", "alice"],
    );
    let token = created.text().lines().next().unwrap();
    assert_eq!(
        status_code(lab, &ui_url("changes"), &[bearer_header(token)]),
        StatusCode::FORBIDDEN
    );

    let viewer = stream_changes(lab, token);
    viewer.await_line("almost: hidden has app=crat");
    viewer.await_line("requires permission for pods/portforward");
    viewer.await_line("Connections on n1, n2 are unknown: querying agents requires permission");
    let output = viewer.output.lock().unwrap().concat();
    assert!(
        !output.contains("VXLAN") && !output.contains(r#""from":"#),
        "{output}"
    );

    lab.exec("n1", &["svcnet", "token", "revoke", "--user", "alice"])
        .text();
    viewer.await_line("Unauthorized");
}

fn svcnet_ui_requires_its_key(lab: &Lab) {
    let server = Background::start(lab.exec_command("client", &["svcnet", "ui", "--port", "8002"]));
    let address = server.await_line("http://127.0.0.1:8002/#key=");
    let (_, key) = address.split_once("key=").unwrap();
    let key = format!("Svcnet-Page: {key}");

    let why = "http://127.0.0.1:8002/why?from=n1&to=cart:80";
    assert_eq!(status_code(lab, why, std::slice::from_ref(&key)), StatusCode::OK);
    assert_eq!(
        status_code(lab, why, &["Svcnet-Page: none".to_string()]),
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        status_code(lab, why, &[key, "Host: shop.test:8002".to_string()]),
        StatusCode::FORBIDDEN
    );

    let second = lab.exec("client", &["svcnet", "ui", "--port", "8002"]);
    assert!(
        second.err.contains("cannot listen on 127.0.0.1:8002 (--port)"),
        "{second:?}"
    );
}

/// Waits until the recording of a terminal contains the text.
fn await_screen(recording: &Path, text: &str) {
    wait_until(&format!("the screen shows {text:?}"), || {
        let screen = std::fs::read_to_string(recording).unwrap_or_default();
        screen.contains(text)
    });
}

fn status_watches(lab: &Lab) {
    let lines = Background::start(lab.exec_command("client", &["svcnet", "status", "--watch"]));
    let json = Background::start(lab.exec_command("client", &["svcnet", "status", "-w", "-o", "json"]));

    let dir = tempfile::tempdir().unwrap();
    let recording = dir.path().join("screen");
    let in_terminal = [
        "script",
        "-qfec",
        "TERM=xterm svcnet status --watch",
        &recording.to_string_lossy(),
    ];
    let mut terminal = Background::start(lab.exec_command("client", &in_terminal));

    lines.await_line("problem  default/cart has no endpoints");
    let first_event: Value = serde_json::from_str(&json.await_line("default/cart")).unwrap();
    assert_eq!(first_event["event"], "problem");
    await_screen(&recording, "✕ default/cart has no endpoints");

    lab.kubectl(&["label", "--overwrite", "pod", "hidden", "app=cart"])
        .text();
    lines.await_line("ended    default/cart has no endpoints");
    await_screen(&recording, "1/1 on n2");

    terminal.process.stdin.as_mut().unwrap().write_all(b"q").unwrap();
    let exit_status = until("it has ended", || terminal.process.try_wait().unwrap());
    assert!(exit_status.success());
    // It has left the alternate screen.
    await_screen(&recording, "\x1b[?1049l");
}

fn the_host_reaches_the_lab_until_it_is_removed(lab: &Lab) {
    // Like the host, it has no route to the lab.
    let host = OwnedNetNs::unique("ui-host").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let on_host = |script: &str| {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", script, &svcnet_e2e::binary().to_string_lossy(), lab.name()]);
        shell
            .current_dir(dir.path())
            .env("KUBECONFIG", dir.path().join("lab.yaml"));
        CommandOutput::from(host.run(|| shell.output()).unwrap().unwrap())
    };

    let start_both = r#"ip link set lo up
        "$0" lab ui --lab "$1" >first &
        "$0" lab kubeconfig --lab "$1" >lab.yaml && wait $!"#;
    on_host(start_both).text();
    assert_eq!(
        on_host(r#""$0" lab ui --lab "$1""#).text(),
        on_host("cat first").text()
    );

    assert_eq!(
        on_host("kubectl config current-context").text(),
        format!("svcnet-{}", lab.name())
    );
    assert_eq!(
        on_host("kubectl --cache-dir cache get service cart -o name").text(),
        "service/cart"
    );
    assert!(
        on_host(r#""$0" why n1 cart:80"#)
            .text()
            .contains("reaches hidden on n2")
    );

    assert_eq!(
        on_host("ss -Hltn | wc -l").text(),
        "2",
        "one relay, with two ports"
    );

    lab.lab(&["down"], &[]).text();
    assert_eq!(on_host("ss -Hltn").text(), "");
    assert!(
        on_host(r#""$0" lab ui --lab "$1""#)
            .err
            .contains("there is no lab")
    );
}
