//! The ExternalAuth filter, with nginx as the authentication service.

use std::fs;
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use svcnet_e2e::{Lab, binary, until, wait_until};

use super::gateway::condition;
use super::{get, status};

const NODE: &str = "172.30.0.11";
const AS_ANN: [&str; 3] = ["-u", "ann:word", "http://w.test/"];

const NGINX: &str = "
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    server {
        listen 172.30.0.100:9091;
        location /check/ {
            auth_basic lab;
            auth_basic_user_file users;
            try_files /none @allowed;
        }
        location @allowed {
            return 200;
        }
    }
}";

const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: sso}}
---
apiVersion: v1
kind: Service
metadata: {name: auth, namespace: sso}
spec: {ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: auth, namespace: sso, labels: {kubernetes.io/service-name: auth}}
addressType: IPv4
ports: [{name: http, port: 9091}]
endpoints: [{addresses: [172.30.0.100]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: svcnet, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: w}
spec:
  parentRefs: [{name: web}]
  hostnames: [w.test]
  rules:
  - backendRefs: [{name: a, port: 80}]
    timeouts: {request: 2s}
    filters:
    - type: ExternalAuth
      externalAuth:
        protocol: HTTP
        backendRef: {name: auth, namespace: sso, port: 80}
        http: {path: /check, allowedResponseHeaders: [Remote-User]}
";

const GRANT: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: auth, namespace: sso}
spec:
  from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: default}]
  to: [{group: '', kind: Service}]
";

/// An nginx on the lab's client.
struct Nginx {
    launcher: Child,
    pid: Pid,
    _directory: tempfile::TempDir,
}

impl Nginx {
    fn start(lab: &Lab) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("nginx.conf"), NGINX).unwrap();
        fs::write(directory.path().join("users"), "ann:{PLAIN}word\n").unwrap();

        let prefix = directory.path().to_string_lossy().into_owned();
        let nginx = ["nginx", "-e", "stderr", "-c", "nginx.conf", "-p", &prefix];
        let command = [&["setpriv", "--pdeathsig", "KILL"], &nginx[..]].concat();
        let launcher = lab
            .exec_command("client", &command)
            .stdin(Stdio::null())
            .spawn()
            .unwrap();

        let pid = until("nginx runs", || {
            let text = fs::read_to_string(directory.path().join("nginx.pid")).ok()?;
            text.trim().parse().ok()
        });
        Self {
            launcher,
            pid: Pid::from_raw(pid),
            _directory: directory,
        }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        _ = kill(self.pid, Signal::SIGKILL);
        _ = self.launcher.wait();
    }
}

#[test]
fn a_route_is_served_only_while_its_service_allows_it() {
    let lab = Lab::up(&["--nodes=1"]);
    let nginx = Nginx::start(&lab);
    lab.pod("a", "n1", "app=a");
    assert!(lab.kubectl(&["expose", "pod", "a", "--port=80"]).ok);
    lab.apply(&format!("---{OBJECTS}"));

    wait_until("the route reports the missing grant", || {
        let reason = condition(&lab, "httproute/w", "parents[0].conditions", "ResolvedRefs");
        reason.as_deref() == Some("RefNotPermitted")
    });
    wait_until("the route is closed", || status(&lab, NODE, &AS_ANN) == 500);

    lab.apply(GRANT);
    wait_until("ann is allowed", || get(&lab, NODE, &AS_ANN) == "a");
    assert_eq!(status(&lab, NODE, &["http://w.test/"]), 401);
    assert_eq!(status(&lab, NODE, &["-u", "ann:guess", "http://w.test/"]), 401);

    let why = lab.exec(
        "n1",
        &[&binary().to_string_lossy(), "why", "outside", "http://w.test/"],
    );
    assert!(
        why.out.contains("authorizes the client with Service sso/auth:80"),
        "{why:?}"
    );

    kill(nginx.pid, Signal::SIGSTOP).unwrap();
    assert_eq!(status(&lab, NODE, &AS_ANN), 500);

    kill(nginx.pid, Signal::SIGCONT).unwrap();
    wait_until("ann is allowed again", || get(&lab, NODE, &AS_ANN) == "a");

    let wrong_port =
        r#"{"ports": [{"name": "http", "port": 9}], "endpoints": [{"addresses": ["172.30.0.11"]}]}"#;
    lab.kubectl(&[
        "-n",
        "sso",
        "patch",
        "endpointslice/auth",
        "--type=merge",
        "-p",
        wrong_port,
    ])
    .text();
    let why = lab.exec(
        "n1",
        &[&binary().to_string_lossy(), "why", "outside", "http://w.test/"],
    );
    assert!(
        !why.ok && why.out.contains("the authorization Service sso/auth:80 fails"),
        "{why:?}"
    );

    wait_until("the probe gets the ingress's own error", || {
        let svcnet = binary();
        let probe = [
            &svcnet.to_string_lossy(),
            "why",
            "outside",
            "http://w.test/",
            "--probe",
        ];
        lab.exec("n1", &probe).out.contains("status 500 from the ingress")
    });
}
