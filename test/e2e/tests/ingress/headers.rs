//! Headers that an Ingress takes from a ConfigMap.

use svcnet_e2e::{Lab, binary, wait_until};

use super::{get, ingress};

const ALLOWED: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: ingress-nginx-controller, namespace: ingress-nginx}
data: {global-allowed-response-headers: X-Team}
";

const NODE: &str = "172.30.0.13";

struct Response {
    status: u16,
    /// The value of the header `X-Team`.
    team: String,
}

fn request(lab: &Lab) -> Response {
    let format = "%{http_code}:%header{x-team}";
    let output = get(lab, NODE, &["-o", "/dev/null", "-w", format, "http://w.test/"]);
    let (status, team) = output.split_once(':').unwrap();
    Response {
        status: status.parse().unwrap(),
        team: team.to_string(),
    }
}

#[test]
fn slow_headers_follow_their_config_map() {
    let lab = Lab::up(&[]);
    lab.pod("a", "n2", "app=a");
    assert!(lab.kubectl(&["expose", "pod", "a", "--port=80"]).ok);

    lab.apply(&format!(
        "{ALLOWED}---{}",
        ingress("w", "w", "custom-headers: team", "a")
    ));
    wait_until("the paths are closed without the ConfigMap", || {
        request(&lab).status == 503
    });

    let svcnet = binary();
    let svcnet = svcnet.to_str().unwrap();
    let explained = lab.exec("n1", &[svcnet, "why", "outside", "http://w.test/"]);
    assert!(
        explained
            .out
            .contains("ConfigMap default/team: it does not exist"),
        "{explained:?}"
    );

    for team in ["one", "two"] {
        lab.apply(&format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: team}}\ndata: {{X-Team: {team}}}\n"
        ));
        wait_until(&format!("responses have the header {team}"), || {
            let response = request(&lab);
            response.status == 200 && response.team == team
        });
    }
}
