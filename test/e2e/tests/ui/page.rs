//! A user clicks and types through the dashboard while pods, nodes and policies change.

use serde_json::json;
use svcnet_e2e::{Lab, wait_until};

use crate::ui::Background;
use crate::ui::browser::{Browser, Key};

/// It would run if the page took it for markup.
const MARKUP: &str = "<img/src=x/onerror=window.injected=1>";
const SECRET: &str = "c2VjcmV0LXZhbHVl";

const SHOP: &str = r#"---
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {note: SECRET}}
spec:
  type: NodePort
  selector: {app: nginx}
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: cart}
spec:
  selector: {app: cart}
  ports: [{port: 80}]
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec:
  addresses: [172.30.0.240-172.30.0.250]
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
data: {password: SECRET}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  rules:
  - host: shop.test
    http:
      paths:
      - path: /
        pathType: Prefix
        backend: {service: {name: web, port: {number: 80}}}
      - path: "/MARKUP"
        pathType: ImplementationSpecific
        backend: {service: {name: cart, port: {number: 80}}}
"#;

const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: cart-only}
spec:
  podSelector: {matchLabels: {app: nginx}}
  ingress: [{from: [{podSelector: {matchLabels: {app: cart}}}], ports: [{port: 80}]}]
";

#[test]
fn slow_the_page_follows_a_changing_cluster() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.pod("cart1", "n1", "app=crat");
    lab.apply(&SHOP.replace("MARKUP", MARKUP).replace("SECRET", SECRET));

    // `client` stands for the host: its loopback has the page.
    let url = lab
        .exec("client", &["svcnet", "lab", "ui", "--lab", lab.name()])
        .text()
        .to_string();
    let mut browser = Browser::start(&lab, "client");
    browser.open(&url);

    a_problem_is_explained_and_ends(&lab, &mut browser);
    the_map_shows_traffic_and_follows_a_path(&lab, &mut browser);
    system_services_are_hidden(&lab, &mut browser);
    the_keyboard_is_enough(&mut browser);
    policies_are_a_table(&lab, &mut browser);
    errors_and_drops_stand_out(&lab, &mut browser);
    every_view_fits_a_phone(&mut browser);
    a_lost_node_stands_out(&lab, &mut browser);
    the_page_outlasts_the_server(&lab, &mut browser);

    assert_eq!(browser.errors, Vec::<String>::new());
    let (origin, _) = url.split_once('#').unwrap();
    for url in &browser.requested_urls {
        assert!(url.starts_with(origin) || url.starts_with("data:"), "{url}");
    }
}

fn a_problem_is_explained_and_ends(lab: &Lab, browser: &mut Browser) {
    browser.await_text("h1", "2 problems among");
    browser.await_text(".problems", "almost: cart1 has app=crat");
    let status = lab.exec("n1", &["svcnet", "status"]).out;
    let cause = browser.texts(".problems .fault .cause").remove(0);
    assert!(status.contains(&cause), "{cause:?} is not in {status}");
    browser.await_text(".problems .fault code", "ServiceNoEndpoints");

    browser.await_text(".lane:nth-child(3) .chip.bad", "cart");
    browser.await_text(".entrances .route", "shop.test/ at 172.30.0.240");
    browser.await_text(".entrances", MARKUP);
    assert_eq!(
        browser.evaluate("document.images.length + (window.injected ?? 0)"),
        0
    );

    let state = browser.evaluate("JSON.stringify(TABLES.map((name) => [...cluster[name]]))");
    let state = state.as_str().unwrap();
    assert!(
        state.contains("default/web") && !state.contains(SECRET),
        "{state}"
    );

    browser.click(".problems a", "Why?");
    browser.await_text(".verdict.bad", "no pod in its namespace has the labels app=cart");
    lab.kubectl(&["label", "--overwrite", "pod", "cart1", "app=cart"])
        .text();
    browser.await_text(".verdict.good", "Reaches cart1 on n1");
    browser.await_text("h1", "No problems");
}

/// The selector of a part of a Service's lane.
fn lane(name: &str, part: &str) -> String {
    format!(".lane[data-key='default/{name}'] {part}")
}

fn the_map_shows_traffic_and_follows_a_path(lab: &Lab, browser: &mut Browser) {
    browser.click("#tabs a", "Network");
    let requests = "for i in $(seq 900); do
        curl -s --noproxy '*' -m 2 -H 'Host: shop.test' 172.30.0.11 172.30.0.11:30080
        sleep 0.2
    done";
    let _load = Background::start(lab.exec_command("client", &["sh", "-c", requests]));
    let _open = Background::start(lab.exec_command("n2", &["nc", &lab.cluster_ip("cart"), "80"]));
    browser.await_text(&lane("cart", ".service"), "1 open");
    browser.await_text(&lane("web", ".entrances .row:first-child em"), "/s");
    browser.await_text(&lane("web", ".entrances .row:last-child em"), "/s");
    browser.await_text(&lane("web", ".endpoints em"), "/s");

    browser.click(&lane("web", ".entrances a"), "shop.test/");
    browser.await_text(".followed .detail", "From outside to http://shop.test/");
    browser.await_text(".followed .codes .good", "200");
    let command = "curl --connect-to ::172.30.0.240:80 http://shop.test/";
    browser.await_text(".followed .command", command);
    lab.exec("client", &["sh", "-c", &format!("{command} -sf --noproxy '*'")])
        .text();

    browser.call(
        "Browser.grantPermissions",
        json!({"permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"]}),
    );
    browser.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
    browser.click(".followed .copy", "Copy");
    wait_until("the command is in the clipboard", || {
        browser.evaluate("navigator.clipboard.readText()") == command
    });

    browser.await_text(".followed .verdict.good", "Works Reaches web");
    browser.click(&lane("web", ".endpoints a"), "web2");
    browser.await_text(".followed .verdict.good", "web2 on n3");

    lab.pod("web3", "n1", "app=nginx");
    browser.await_text(&lane("web", ".endpoints"), "web3");
    lab.lab(&["pod", "rm"], &["web3"]).text();
    browser.await_no_text(&lane("web", ".endpoints"), "web3");
    // Neither change has taken the focus away.
    assert!(browser.texts(":focus")[0].contains("web2"));
    browser.press(Key::Escape);
    browser.await_no_text(".detail", "");
}

fn select_namespace(browser: &mut Browser, text: &str) {
    let text = json!(text);
    browser.evaluate(&format!(
        "byId('namespace').value = {text}; byId('namespace').dispatchEvent(new Event('change'))"
    ));
}

fn system_services_are_hidden(lab: &Lab, browser: &mut Browser) {
    browser.await_text("#cluster", &format!("lab {}", lab.name()));
    browser.await_text(".legend", "pods not ready");
    browser.await_no_text(".service", "kube-dns");
    browser.click(".hidden-note a", "Show all");
    browser.await_text(".entrances .chip", "LB 172.30.0.240:443 via n");

    select_namespace(browser, "kube-system");
    browser.await_no_text(".service", "cart");
    browser.click("#tabs a", "Services");
    browser.await_text("a.name", "kube-dns");
    assert_eq!(browser.texts("a.name"), ["kube-dns"]);
    select_namespace(browser, "All but system");
    browser.await_no_text("a.name", "kube-dns");
}

fn the_keyboard_is_enough(browser: &mut Browser) {
    browser.press(Key::Character('2'));
    browser.await_text("tbody tr", "2 of 2 ready");
    browser.type_text("/cart1");
    browser.await_no_text("tbody tr", "2 of 2 ready");
    assert_eq!(browser.texts("a.name"), ["cart"]);
    browser.tab_to("a.name", "cart");
    browser.press(Key::Enter);
    browser.await_text(".followed .verdict.good", "cart1 on n1");

    browser.press(Key::Character('5'));
    browser.await_text("#question:not([hidden])", "Explain a connection");
    browser.tab_to("input[name=from]", "");
    browser.type_text("cart1");
    browser.press(Key::Tab);
    browser.type_text("web:99999");
    browser.press(Key::Enter);
    browser.await_text(".verdict.bad", "is not a port");

    browser.evaluate("document.activeElement.select()");
    browser.type_text("web:80");
    browser.tab_to("button", "Check and probe");
    browser.press(Key::Enter);
    browser.await_text(".steps .ok", "probe");
    browser.await_text(".verdict.good mark", "Works");
    for evidence in ["observed", "inferred"] {
        browser.await_text(".steps .evidence", evidence);
    }

    // The link holds the question, and not the key.
    let link = browser.evaluate("location.href");
    assert!(
        link.as_str().unwrap().ends_with("/#/why?from=cart1&to=web:80"),
        "{link}"
    );
    browser.open(link.as_str().unwrap());
    browser.await_text(".verdict.good", "web1 on n2");
}

fn policies_are_a_table(lab: &Lab, browser: &mut Browser) {
    browser.click("#tabs a", "Policies");
    browser.await_text("section", "No NetworkPolicies");

    lab.apply(POLICY);
    browser.await_text(".matrix tr", "cart1 default tcp 80 ✓ all");
    browser.await_text(".matrix tr", "web1, web2 default ✓ all ✕ denied ✓ all");

    browser.click(".matrix a", "denied");
    browser.await_text(".remark", "denied by default/cart-only");
    browser.click(".remark a", "Why?");
    browser.await_text(".verdict.bad", "default/cart-only");
}

/// Runs curl with these arguments on a member, twice a second.
fn repeat_request(lab: &Lab, member: &str, arguments: &str) -> Background {
    let script = format!("for i in $(seq 600); do curl -s --noproxy '*' -m 1 {arguments}; sleep 0.5; done");
    Background::start(lab.exec_command(member, &["sh", "-c", &script]))
}

/// The policy admits `cart1` to `web`, but neither the ingress nor the other pod of `web`.
fn errors_and_drops_stand_out(lab: &Lab, browser: &mut Browser) {
    let web2 = lab.value("pod/web2", "{.status.podIP}").unwrap();
    let _load = [
        repeat_request(lab, "client", "-H 'Host: shop.test' 172.30.0.11"),
        repeat_request(lab, "cart1", &lab.cluster_ip("web")),
        repeat_request(lab, "web1", &web2),
    ];

    browser.click("#tabs a", "Network");
    browser.await_text(&lane("web", ".route.bad mark.bad"), "503");
    browser.await_text(&lane("web", ".client.denied"), "ingress denied");
    browser.await_text(&lane("web", ".client.denied"), "web1 denied");
    browser.await_text(&lane("web", ".client:not(.denied)"), "cart1");
    browser.await_text(&lane("web", ".endpoints .chip:has(.deny-mark)"), "web2");

    browser.press(Key::Character('t'));
    browser.await_text(
        ".routes tr",
        "503 from the ingress, just now: NetworkPolicies deny",
    );
    browser.await_text(
        ".flows tr",
        "cart1 default web2 default 80 via Service default/web forwarded",
    );
    browser.await_text(
        ".flows tr",
        "web1 default web2 default 80 denied by default/cart-only (ingress)",
    );
    browser.click(".peers a", "cart1");
    browser.await_no_text(".flows tr", "denied");
    assert_eq!(browser.texts(".gap"), [""; 0]);
}

fn every_view_fits_a_phone(browser: &mut Browser) {
    let phone = json!({"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": false});
    browser.call("Emulation.setDeviceMetricsOverride", phone);

    for view in ["Network", "Traffic", "Services", "Nodes", "Policies", "Why"] {
        browser.click("#tabs a", view);
        browser.await_text("#tabs [aria-current]", view);
        let excess =
            browser.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth");
        assert_eq!(excess, 0, "{view}");
        if view == "Services" {
            browser.await_text("tbody tr", "any node :30080");
        }
    }
    browser.call("Emulation.clearDeviceMetricsOverride", json!({}));
}

fn a_lost_node_stands_out(lab: &Lab, browser: &mut Browser) {
    browser.click("#tabs a", "Nodes");
    browser.await_text(".matrix tr", "n1 172.30.0.11 VXLAN MTU 1500 VXLAN MTU 1500");

    lab.lab(&["node", "cut"], &["n3"]).text();
    browser.await_text(".matrix tr", "n1 172.30.0.11 VXLAN MTU 1500 ✕ unreachable");
    browser.click("h1 a", "problem");
    browser.await_text(".problems .fault", "n3");
    browser.await_text(".gap", "Connections on n3 are unknown");
}

fn the_page_outlasts_the_server(lab: &Lab, browser: &mut Browser) {
    lab.lab(&["node", "stop"], &["n1", "--keep-pods"]).text();
    browser.await_text(".notice", "The API server is not responding");

    lab.lab(&["node", "start"], &["n1", "--no-wait"]).text();
    browser.await_no_text(".notice", "");

    lab.kubectl(&["delete", "service", "cart"]).text();
    browser.await_text(".lane[data-key='default/cart']", "does not exist");
}
