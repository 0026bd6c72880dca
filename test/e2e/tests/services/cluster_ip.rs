//! Scenarios 6 to 11: ClusterIP.

use serde_json::{Value, json};
use svcnet_e2e::{CommandOutput, Lab, until, wait_until};

const NGINX: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec:
  selector: {app: nginx}
  ports: [{port: 80, targetPort: 80}]
";

/// Scenario 6, from nodes with and without such a pod, from a pod on another node, and from the pod itself
/// (11).
#[test]
fn a_cluster_ip_reaches_every_pod_from_everywhere() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.pod("visitor", "n1", "app=visitor");
    lab.apply(NGINX);

    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    for member in ["n1", "n2", "n3", "visitor", "web1", "web2"] {
        lab.reaches(member, &url, &["web1", "web2"]);
    }
    pods_answer_through_the_api(&lab);
}

/// Asks a pod for its name, through the API server's proxy for a pod or a Service.
fn proxied_hostname(lab: &Lab, object: &str) -> CommandOutput {
    let path = format!("/api/v1/namespaces/default/{object}/proxy/hostname");
    lab.kubectl(&["get", "--raw", &path])
}

fn pods_answer_through_the_api(lab: &Lab) {
    for service in ["services/nginx", "services/nginx:80"] {
        let response = until("a pod answers", || {
            let response = proxied_hostname(lab, service);
            response.ok.then_some(response)
        });
        assert!(["web1", "web2"].contains(&response.text()), "{response:?}");
    }

    assert_eq!(proxied_hostname(lab, "pods/web2:80").text(), "web2");
    let refused = proxied_hostname(lab, "pods/web2:81");
    assert!(
        !refused.ok && refused.err.contains("error trying to reach service"),
        "{refused:?}"
    );

    // The server's certificate covers an address that came later.
    let address = ["ip", "address", "add", "172.30.0.77/24", "dev", "eth0"];
    assert!(lab.exec("n1", &address).ok);
    wait_until("kubectl uses the server's second address", || {
        let server = "--server=https://172.30.0.77:6443";
        let nodes = lab.exec("client", &["kubectl", server, "get", "--raw", "/readyz"]);
        nodes.ok
    });
}

fn service_with_ip(name: &str, ip: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
             spec: {{clusterIP: {ip}, selector: {{app: nginx}}, ports: [{{port: 80}}]}}\n"
    )
}

/// Scenario 7.
#[test]
fn a_chosen_cluster_ip_is_honoured_immutable_and_taken_once() {
    let lab = Lab::up(&["--nodes", "1"]);
    lab.apply(&service_with_ip("nginx", "10.109.113.53"));
    assert_eq!(lab.cluster_ip("nginx"), "10.109.113.53");

    let changed = lab.try_apply(&service_with_ip("nginx", "10.109.113.54"));
    assert!(
        !changed.ok && changed.err.contains("may not change once set"),
        "{changed:?}"
    );

    let taken = lab.try_apply(&service_with_ip("other", "10.109.113.53"));
    let message = "spec.clusterIPs: Invalid value: []string{\"10.109.113.53\"}: \
                   failed to allocate IP 10.109.113.53: provided IP is already allocated";
    assert!(!taken.ok && taken.err.contains(message), "{taken:?}");

    let outside = lab.try_apply(&service_with_ip("outside", "192.168.7.7"));
    let message = "provided IP is not in the valid range. The range of valid IPs is 10.96.0.0/12";
    assert!(!outside.ok && outside.err.contains(message), "{outside:?}");
}

#[track_caller]
fn patch(lab: &Lab, object: &str, changes: &Value) {
    let ran = lab.kubectl(&["patch", object, "--type=merge", "-p", &changes.to_string()]);
    assert!(ran.ok, "{ran:?}");
}

/// Scenario 8.
#[test]
fn a_service_follows_its_pods() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(NGINX);
    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    lab.reaches("n1", &url, &["web1", "web2"]);

    let before = lab.pod_ip("web1");
    assert!(lab.lab(&["pod", "rm"], &["web1"]).ok);
    lab.reaches("n1", &url, &["web2"]);

    lab.pod("web1", "n2", "app=nginx");
    assert_ne!(lab.pod_ip("web1"), before, "an address is not reused at once");
    lab.reaches("n1", &url, &["web1", "web2"]);

    // Scenario 5: which endpoints exist, and where.
    let endpoints = lab.kubectl(&["get", "endpoints", "nginx", "-o", "yaml"]);
    for part in [
        "nodeName: n2",
        "nodeName: n3",
        "kind: Pod",
        "name: web1",
        "port: 80",
    ] {
        assert!(
            endpoints.text().contains(part),
            "{part} is not in {}",
            endpoints.out
        );
    }

    // Without its selector the Service keeps its endpoints until a user writes others.
    patch(&lab, "service/nginx", &json!({"spec": {"selector": null}}));
    lab.apply(&NGINX.replace("name: nginx", "name: next"));
    let next = format!("http://{}/", lab.cluster_ip("next"));
    lab.reaches("n1", &next, &["web1", "web2"]);
    lab.reaches("n1", &url, &["web1", "web2"]);

    let subsets = json!({
        "subsets": [{
            "addresses": [{"ip": lab.pod_ip("web2")}],
            "ports": [{"port": 80}],
        }],
    });
    patch(&lab, "endpoints/nginx", &subsets);
    lab.reaches("n1", &url, &["web2"]);
}

/// Scenario 9.
#[test]
fn session_affinity_keeps_a_client_on_one_pod() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(&NGINX.replace("spec:", "spec:\n  sessionAffinity: ClientIP"));

    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    let first = until("the Service answers", || {
        let response = lab.curl("n1", &url);
        response.ok.then_some(response)
    });
    for _ in 0..20 {
        assert_eq!(lab.curl("n1", &url).text(), first.text());
    }
}

/// Scenario 10.
#[test]
fn slow_a_named_target_port_is_that_of_each_pod() {
    let lab = Lab::up(&[]);
    lab.pod_with("web1", "n2", "app=nginx", &["--container-port", "8080=http"]);
    lab.pod_with("web2", "n3", "app=nginx", &["--container-port", "8181=http"]);
    lab.apply(&NGINX.replace("targetPort: 80", "targetPort: http"));

    lab.reaches(
        "n1",
        &format!("http://{}/", lab.cluster_ip("nginx")),
        &["web1", "web2"],
    );
}

/// A Service without endpoints refuses connections at once, and stops doing so when it gets one.
#[test]
fn connections_without_endpoints_are_refused_not_dropped() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("visitor", "n1", "app=visitor");
    lab.apply(NGINX);

    let url = format!("http://{}/", lab.cluster_ip("nginx"));
    for member in ["n1", "n2", "visitor"] {
        // curl reports error 7 for a refusal, and 28 for dropped packets.
        wait_until("the connection is refused", || {
            let response = lab.curl(member, &url);
            response.err.contains("curl: (7)")
        });
    }

    lab.pod("web1", "n2", "app=nginx");
    lab.reaches("visitor", &url, &["web1"]);
}

/// Scenario 22.
#[test]
fn a_service_without_selector_leads_to_hand_made_endpoints() {
    let lab = Lab::up(&["--nodes", "2"]);

    // The client acts as the external database: it listens on its own address.
    let svcnet = svcnet_e2e::binary();
    let respond = ["pod", "respond", "--name", "database", "--container-port", "3306"];
    let mut database = lab
        .exec_command("client", &[&[svcnet.to_str().unwrap()], &respond[..]].concat())
        .spawn()
        .unwrap();

    lab.apply(
        "apiVersion: v1\nkind: Service\nmetadata: {name: db}\nspec: {ports: [{port: 3306}]}\n---\n\
         apiVersion: v1\nkind: Endpoints\nmetadata: {name: db}\n\
         subsets: [{addresses: [{ip: 172.30.0.100}], ports: [{port: 3306}]}]\n",
    );
    lab.pod("visitor", "n2", "app=visitor");

    let url = format!("http://{}:3306/", lab.cluster_ip("db"));
    lab.reaches("visitor", &url, &["database"]);
    lab.reaches("n1", &url, &["database"]);

    database.kill().unwrap();
    database.wait().unwrap();
}

/// A ServiceCIDR extends the range at run time: its addresses are allocated and reachable, also from nodes,
/// which route them through the bridge.
#[test]
fn slow_a_range_that_is_added_works_at_once() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(
        "apiVersion: networking.k8s.io/v1\nkind: ServiceCIDR\nmetadata: {name: more}\n\
         spec: {cidrs: [10.200.0.0/24]}\n---\n\
         apiVersion: v1\nkind: Service\nmetadata: {name: added}\n\
         spec: {clusterIP: 10.200.0.7, selector: {app: nginx}, ports: [{port: 80}]}\n",
    );

    wait_until("the address has its IPAddress", || {
        let output = lab.kubectl(&["get", "ipaddress", "10.200.0.7"]);
        output.out.contains("services/default/added")
    });
    for node in ["n1", "n2"] {
        wait_until("the node has a route", || {
            let route = lab.exec(node, &["ip", "route", "show", "10.200.0.0/24"]);
            route.out.contains("svcnet0")
        });
    }
    for member in ["web1", "n1", "n2"] {
        lab.reaches(member, "http://10.200.0.7/", &["web1", "web2"]);
    }

    assert!(lab.kubectl(&["delete", "servicecidr", "more", "--wait=false"]).ok);
    wait_until("the range reports why it is not deleted", || {
        let path = "{.status.conditions[0].reason}";
        lab.value("servicecidr/more", path).as_deref() == Some("Terminating")
    });
    lab.reaches("web1", "http://10.200.0.7/", &["web1", "web2"]);

    assert!(lab.kubectl(&["delete", "svc", "added"]).ok);
    wait_until(
        "the range is deleted with its last address, and its route with it",
        || {
            let gone = !lab.kubectl(&["get", "servicecidr", "more"]).ok;
            let route = lab.exec("n1", &["ip", "route", "show", "10.200.0.0/24"]);
            gone && route.out.trim().is_empty()
        },
    );
}
