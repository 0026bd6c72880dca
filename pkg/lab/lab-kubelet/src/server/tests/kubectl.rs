//! Real kubectls, through the API server, with the certificates and rights of a cluster.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use rustls::ClientConfig;
use serde_json::{Value, json};
use svcnet_apiserver::{ApiServer, Limits};
use svcnet_runtime::any_certificate;
use svcnet_runtime::{Context, Health, Informers, connect};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::FakePods;

const TIMEOUT: Duration = Duration::from_secs(60);

struct Cluster {
    dir: tempfile::TempDir,
    pods: Arc<FakePods>,
    kubeconfig: PathBuf,
    /// The node's kubeconfig.
    agent_kubeconfig: PathBuf,
    port: u16,
    _stop: DropGuard,
}

#[derive(Debug)]
struct Output {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Cluster {
    /// Starts an API server, and a node with the pod `web`.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let stop = CancellationToken::new();
        let config = svcnet_apiserver::Config {
            listen: vec!["127.0.0.1:0".parse().unwrap()],
            listen_plain: None,
            advertise_address: "127.0.0.1".parse().unwrap(),
            data_dir: dir.path().join("data"),
            datastore: None,
            token: None,
            admin_kubeconfig: dir.path().join("admin.yaml"),
            node_name: "n1".to_string(),
            service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
            cluster_cidr: "10.244.0.0/16".to_string(),
            cluster_dns: vec!["10.96.0.10".parse().unwrap()],
            cluster_domain: "cluster.local".to_string(),
            tls_sans: Vec::new(),
            limits: Limits::default(),
            audit: None,
            certificates_last: svcnet_apiserver::DEFAULT_CERTIFICATE_LIFETIME,
            ingress_secrets: svcnet_apiserver::IngressSecrets::default(),
            admissions: Vec::new(),
            metrics: None,
        };

        let server = ApiServer::start(config).await.unwrap();
        let kubeconfig = server.admin_kubeconfig().to_path_buf();
        let agent_kubeconfig = server.agent_kubeconfig().to_path_buf();
        tokio::spawn(server.run(stop.clone()));

        let client = connect::client(&agent_kubeconfig).await.unwrap();
        let context = Context {
            node_name: "n1".to_string(),
            informers: Informers::new(client.clone(), None, stop.clone()),
            client,
            health: Health::default(),
            shutdown: stop.clone(),
            data_dir: dir.path().to_path_buf(),
            run_dir: dir.path().to_path_buf(),
        };

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let pods = Arc::new(FakePods::new());
        let access = pods.clone();
        let node = agent_kubeconfig.clone();
        tokio::spawn(async move {
            super::super::serve_on(listener, &context, &node, access)
                .await
                .unwrap()
        });

        let cluster = Self {
            dir,
            pods,
            kubeconfig,
            agent_kubeconfig,
            port,
            _stop: stop.drop_guard(),
        };

        cluster.create().await;
        cluster
    }

    async fn create(&self) {
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": "n1"},
        });
        let containers = json!([{"name": "c", "image": "x"}]);
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "web"},
            "spec": {"nodeName": "n1", "containers": containers},
        });
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [node, pod]});

        let program = &kubectls()[0];
        let created = self
            .kubectl(program, &["create", "-f", "-"], &objects.to_string())
            .await;
        assert_eq!(created.code, 0, "{created:?}");

        let address = json!([{"type": "InternalIP", "address": "127.0.0.1"}]);
        let endpoint = json!({"kubeletEndpoint": {"Port": self.port}});
        self.status(
            "node/n1",
            &json!({"addresses": address, "daemonEndpoints": endpoint}),
        )
        .await;

        let running = json!([{
            "name": "c",
            "ready": true,
            "started": true,
            "image": "x",
            "imageID": "",
            "restartCount": 1,
            "state": {"running": {}},
        }]);
        self.status(
            "pod/web",
            &json!({"phase": "Running", "containerStatuses": running}),
        )
        .await;
    }

    async fn status(&self, object: &str, status: &Value) {
        let patch = json!({"status": status}).to_string();
        let args = [
            "patch",
            object,
            "--subresource=status",
            "--type=merge",
            "-p",
            &patch,
        ];

        let patched = self.kubectl(&kubectls()[0], &args, "").await;
        assert_eq!(patched.code, 0, "{patched:?}");
    }

    fn command(&self, program: &Path, args: &[&str]) -> Command {
        let cache = self.dir.path().join(program.file_name().unwrap());
        let mut command = Command::new(program);
        command
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .arg("--cache-dir")
            .arg(cache)
            .args(args)
            .env("HOME", self.dir.path())
            // On several threads, kubectl can discard output that arrives while it creates its streams
            // (kubernetes/kubernetes#131189).
            .env("GOMAXPROCS", "1")
            .env_remove("KUBECONFIG")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    async fn kubectl(&self, program: &Path, args: &[&str], input: &str) -> Output {
        let mut child = self.command(program, args).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let input = async move { stdin.write_all(input.as_bytes()).await };
        let (_, output) = timeout(TIMEOUT, async { tokio::join!(input, child.wait_with_output()) })
            .await
            .unwrap();

        let output = output.unwrap();
        Output {
            code: output.status.code().unwrap(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }
}

/// The versioned kubectl in the directory of `default`, if it exists.
fn versioned_kubectl(default: &Path, version: u8) -> Option<PathBuf> {
    let file = default
        .canonicalize()
        .unwrap()
        .with_file_name(format!("kubectl.1.{version}"));
    if file.is_file() { Some(file) } else { None }
}

/// The kubectls of this machine between which the protocols changed, and the newest one. They are beside the
/// one on the PATH, as `kubectl.1.NN`.
fn kubectls() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let default_kubectl = std::env::split_paths(&path)
        .map(|dir| dir.join("kubectl"))
        .find(|file| file.is_file())
        .expect("kubectl on the PATH");

    let mut versions: Vec<PathBuf> = [28, 29, 30]
        .into_iter()
        .filter_map(|version| versioned_kubectl(&default_kubectl, version))
        .collect();

    let newest = (31..99)
        .rev()
        .find_map(|version| versioned_kubectl(&default_kubectl, version));
    if let Some(newest) = newest {
        versions.push(newest);
    }

    if versions.is_empty() {
        vec![default_kubectl]
    } else {
        versions
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// kubectl silently repeats a refused WebSocket request with SPDY, which many HTTP proxies do not forward.
fn assert_no_fallback(log: &str) {
    assert!(
        log.contains("round_trippers.go"),
        "kubectl logs no requests: {log}"
    );
    assert!(!log.to_lowercase().contains("fallback"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "a temporary directory")]
async fn every_kubectl_runs_commands_and_reads_logs() {
    let cluster = Cluster::start().await;
    let log = "2026-01-01T00:00:01Z stdout F one\n2026-01-01T00:00:02Z stdout F two\n";
    std::fs::write(cluster.pods.path().join("1.log"), log).unwrap();

    for program in kubectls() {
        let version = program.display();

        let script = "cat; echo error >&2; exit 3";
        let args = ["exec", "-i", "web", "--", "sh", "-c", script];
        let failed = cluster.kubectl(&program, &args, "hello").await;
        assert_eq!(failed.code, 3, "{version}: {failed:?}");
        assert_eq!(failed.stdout, "hello", "{version}: {failed:?}");
        assert!(failed.stderr.starts_with("error\n"), "{version}: {failed:?}");
        assert!(failed.stderr.contains("exit code 3"), "{version}: {failed:?}");

        for args in [
            &["-v=6", "exec", "web", "--", "true"][..],
            &["-v=6", "attach", "web"],
        ] {
            let verbose = cluster.kubectl(&program, args, "").await;
            assert_eq!(verbose.code, 0, "{version}: {verbose:?}");
            assert_no_fallback(&verbose.stderr);
        }

        let args = ["exec", "web", "--", "seq", "100000"];
        let long = cluster.kubectl(&program, &args, "").await;
        assert_eq!(long.code, 0, "{version}");
        assert_eq!(long.stdout.len(), 588_895, "{version}");

        let args = ["exec", "web", "--", "/missing"];
        let missing = cluster.kubectl(&program, &args, "").await;
        assert_eq!(missing.code, 1, "{version}: {missing:?}");
        assert!(missing.stderr.contains("/missing"), "{version}: {missing:?}");

        let attached = cluster.kubectl(&program, &["attach", "web"], "").await;
        assert_eq!(attached.code, 0, "{version}: {attached:?}");
        assert!(attached.stdout.contains("main"), "{version}: {attached:?}");

        let logs = cluster.kubectl(&program, &["logs", "web", "--tail=1"], "").await;
        assert_eq!(logs.stdout, "two\n", "{version}");

        // Copy a directory to the container and back.
        let from = tempfile::tempdir().unwrap();
        let destination = tempfile::tempdir().unwrap();
        let large: String = (0..50_000).map(|number| format!("{number}\n")).collect();
        std::fs::write(from.path().join("large"), &large).unwrap();

        let remote = format!("web:{}/copy", cluster.pods.path().display());
        let args = ["cp", from.path().to_str().unwrap(), &remote];
        let copied = cluster.kubectl(&program, &args, "").await;
        assert_eq!(copied.code, 0, "{version}: {copied:?}");

        let args = ["cp", &remote, destination.path().to_str().unwrap()];
        let copied = cluster.kubectl(&program, &args, "").await;
        assert_eq!(copied.code, 0, "{version}: {copied:?}");

        assert!(
            std::fs::read_to_string(destination.path().join("large")).unwrap() == large,
            "{version}"
        );
        std::fs::remove_dir_all(cluster.pods.path().join("copy")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kubectl_forwards_ports() {
    let cluster = Cluster::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });

    for program in kubectls() {
        let args = ["-v=6", "port-forward", "pod/web", &format!(":{port}")];
        let mut child = cluster.command(&program, &args).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();

        let line = timeout(TIMEOUT, lines.next_line())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let local = line
            .strip_prefix("Forwarding from 127.0.0.1:")
            .and_then(|rest| rest.split(' ').next())
            .unwrap_or_else(|| panic!("{line}"));
        let local: u16 = local.parse().unwrap();

        for length in [5, 300_000] {
            let mut stream = TcpStream::connect(("127.0.0.1", local)).await.unwrap();
            let (mut from, mut to) = stream.split();
            let sent = vec![7; length];
            let mut received = vec![0; length];
            let both = async { tokio::join!(to.write_all(&sent), from.read_exact(&mut received)) };
            let (written, read) = timeout(TIMEOUT, both).await.unwrap();

            written.unwrap();
            assert_eq!(read.unwrap(), length, "{}", program.display());
            assert!(received == sent);
        }

        child.start_kill().unwrap();
        assert_no_fallback(&text(&child.wait_with_output().await.unwrap().stderr));
    }
}

#[derive(Debug)]
struct Response {
    status: StatusCode,
    body: String,
}

async fn get(port: u16, config: ClientConfig, path: &str) -> Response {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let name = rustls_pki_types::ServerName::try_from("n1").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, stream).await.unwrap();

    let request = format!("GET {path} HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut response = Vec::new();
    // The server closes the connection after its response.
    _ = stream.read_to_end(&mut response).await;
    let response = text(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();

    Response {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        body: body.trim().to_string(),
    }
}

async fn client_config(kubeconfig: &Path) -> ClientConfig {
    let config = svcnet_runtime::kubeconfig::read(kubeconfig).unwrap();
    let options = kube::config::KubeConfigOptions::default();
    let config = kube::Config::from_custom_kubeconfig(config, &options)
        .await
        .unwrap();

    let (certificates, key) = super::super::identity::pair(&config.auth_info).unwrap();

    ClientConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(any_certificate::AnyCertificate::new(Arc::new(
            svcnet_tls::ring_provider(),
        ))))
        .with_client_auth_cert(certificates, key)
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_get_in() {
    let cluster = Cluster::start().await;

    let anonymous = get(cluster.port, svcnet_tls::unverified_config(), "/pods").await;
    assert_eq!(anonymous.status, StatusCode::UNAUTHORIZED);
    assert_eq!(anonymous.body, "Unauthorized");

    let admin = client_config(&cluster.kubeconfig).await;
    let health = get(cluster.port, admin.clone(), "/healthz").await;
    assert_eq!(health.status, StatusCode::OK);
    assert_eq!(health.body, "ok");

    let pods = get(cluster.port, admin, "/pods").await;
    assert_eq!(pods.status, StatusCode::OK, "{pods:?}");
    let list: Value = serde_json::from_str(&pods.body).unwrap();
    assert_eq!(list["items"][0]["metadata"]["name"], "web");

    let node = client_config(&cluster.agent_kubeconfig).await;
    let refused = get(cluster.port, node, "/pods").await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN, "{refused:?}");
    assert!(
        refused
            .body
            .starts_with("Forbidden (user=system:node:n1, verb=get"),
        "{refused:?}"
    );
}
