//! An API server on a free loopback port, a kubectl for it, and a small HTTP client.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use svcnet_api::Admission;
use svcnet_apiserver::{
    ApiServer, AuditConfig, Config, DEFAULT_CERTIFICATE_LIFETIME, IngressSecrets, Limits,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Generous timeout for events that should happen immediately.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The ConfigMap that each namespace has.
pub const ROOT_CA: &str = "kube-root-ca.crt";

pub struct TestServer {
    pub dir: Arc<tempfile::TempDir>,
    pub url: String,
    pub plain_url: String,
    pub kubeconfig: PathBuf,
    /// Overrides `kubeconfig` for kubectl.
    pub user_kubeconfig: Option<PathBuf>,
    pub program: PathBuf,
    shutdown: CancellationToken,
    task: Option<JoinHandle<()>>,
}

/// A response whose body is JSON, or `null` if it does not parse.
#[derive(Debug)]
pub struct Reply {
    pub code: u16,
    pub body: Value,
}

impl Reply {
    /// Returns the message of a Status, or an empty string for other objects.
    pub fn message(&self) -> &str {
        self.body["message"].as_str().unwrap_or_default()
    }

    /// Checks the status code, and returns the body.
    #[track_caller]
    pub fn assert_code(self, expected: u16) -> Value {
        assert_eq!(self.code, expected, "{}", self.body);
        self.body
    }

    /// Checks the status code, and that the message contains `reason`.
    #[track_caller]
    pub fn assert_refused(&self, code: u16, reason: &str) {
        assert_eq!(self.code, code, "expected {reason:?}: {}", self.body);
        assert!(
            self.message().contains(reason),
            "expected {reason:?}: {}",
            self.body
        );
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.code, self.body)
    }
}

/// A response with its headers, and a body that is not parsed.
pub struct RawReply<B = Bytes> {
    pub code: u16,
    pub headers: HeaderMap,
    pub body: B,
}

impl RawReply {
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// The values of the `Warning` headers.
    pub fn warnings(&self) -> Vec<&str> {
        self.headers
            .get_all("warning")
            .iter()
            .map(|value| value.to_str().unwrap())
            .collect()
    }

    pub fn into_reply(self) -> Reply {
        Reply {
            code: self.code,
            body: serde_json::from_slice(&self.body).unwrap_or_default(),
        }
    }
}

pub fn config(dir: &Path) -> Config {
    Config {
        listen: vec!["127.0.0.1:0".parse().unwrap()],
        listen_plain: Some("127.0.0.1:0".parse().unwrap()),
        advertise_address: "127.0.0.1".parse().unwrap(),
        data_dir: dir.join("data"),
        datastore: None,
        token: None,
        admin_kubeconfig: dir.join("etc/kubeconfig.yaml"),
        node_name: "n1".to_string(),
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
        cluster_cidr: "10.244.0.0/16".to_string(),
        cluster_dns: vec!["10.96.0.10".parse().unwrap()],
        cluster_domain: "cluster.local".to_string(),
        tls_sans: vec!["box.example".to_string()],
        admissions: Vec::new(),
        limits: Limits::default(),
        audit: None,
        certificates_last: DEFAULT_CERTIFICATE_LIFETIME,
        ingress_secrets: IngressSecrets::default(),
        metrics: Some(Arc::new(|| "svcnet_up 1\n".to_string())),
    }
}

impl TestServer {
    pub async fn start() -> Self {
        Self::start_with(Arc::new(tempfile::tempdir().unwrap()), Vec::new()).await
    }

    pub async fn start_with(dir: Arc<tempfile::TempDir>, admissions: Vec<Arc<dyn Admission>>) -> Self {
        Self::start_with_config(dir, |config| config.admissions = admissions).await
    }

    /// Starts a server with a modified default configuration.
    pub async fn start_with_config(dir: Arc<tempfile::TempDir>, customize: impl FnOnce(&mut Config)) -> Self {
        let mut config = config(dir.path());
        customize(&mut config);
        Self::run(dir, ApiServer::start(config).await.unwrap())
    }

    pub fn run(dir: Arc<tempfile::TempDir>, server: ApiServer) -> Self {
        let shutdown = CancellationToken::new();
        let mut running = Self {
            dir,
            url: format!("https://{}", server.addresses()[0]),
            plain_url: format!("http://{}", server.plain_address().unwrap()),
            kubeconfig: server.admin_kubeconfig().to_path_buf(),
            user_kubeconfig: None,
            program: "kubectl".into(),
            shutdown: shutdown.clone(),
            task: None,
        };
        running.task = Some(tokio::spawn(async move { server.run(shutdown).await.unwrap() }));
        running
    }

    pub async fn stop(mut self) -> Arc<tempfile::TempDir> {
        self.shutdown.cancel();
        self.task.take().unwrap().await.unwrap();
        self.dir.clone()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Reads a file in the server's directory.
    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    fn kubectl_command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("--kubeconfig")
            .arg(self.user_kubeconfig.as_ref().unwrap_or(&self.kubeconfig))
            .arg("--cache-dir")
            .arg(self.path("kubectl-cache"))
            .args(args)
            .env("HOME", self.dir.path())
            .env_remove("KUBECONFIG")
            .env("EDITOR", self.path("editor"))
            .stdin(Stdio::piped());
        command
    }

    /// Runs kubectl on a thread outside the runtime's workers.
    pub async fn kubectl_output(&self, args: &[&str], stdin: &str) -> Output {
        let mut command = self.kubectl_command(args);
        let stdin = stdin.to_string();
        tokio::task::spawn_blocking(move || {
            use std::io::Write as _;

            command.stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = command.spawn().expect("kubectl on the PATH");
            child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
            child.wait_with_output().unwrap()
        })
        .await
        .unwrap()
    }

    /// Runs the given kubectl binary, which must succeed, and returns its output.
    pub async fn kubectl_with_binary(&self, program: &std::path::Path, args: &[&str]) -> String {
        let mut command = Command::new(program);
        command.args(self.kubectl_command(args).get_args());

        // Versions of kubectl cannot read each other's caches.
        let cache = program
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        command
            .arg("--cache-dir")
            .arg(self.path(&cache))
            .env("HOME", self.dir.path())
            .env_remove("KUBECONFIG");

        let output = tokio::task::spawn_blocking(move || command.output().expect("kubectl runs"))
            .await
            .unwrap();

        let stdout = text(&output.stdout);
        let stderr = text(&output.stderr);
        assert!(
            output.status.success(),
            "{} {args:?}\n{stdout}{stderr}",
            program.display()
        );
        stdout
    }

    /// The output of kubectl, which must succeed.
    pub async fn kubectl(&self, args: &[&str]) -> String {
        self.kubectl_with_stdin(args, "").await
    }

    pub async fn kubectl_with_stdin(&self, args: &[&str], stdin: &str) -> String {
        let output = self.kubectl_output(args, stdin).await;
        let stdout = text(&output.stdout);
        let stderr = text(&output.stderr);
        assert!(output.status.success(), "kubectl {args:?}\n{stdout}{stderr}");
        stdout
    }

    /// The error output of kubectl, which must fail.
    pub async fn kubectl_error(&self, args: &[&str], stdin: &str) -> String {
        let output = self.kubectl_output(args, stdin).await;
        assert!(
            !output.status.success(),
            "kubectl {args:?} was not refused: {}",
            text(&output.stdout)
        );
        text(&output.stderr)
    }

    /// Starts a kubectl in the background, with its output in a file.
    pub fn kubectl_spawn(&self, args: &[&str], file_name: &str) -> KubectlProcess {
        let file = std::fs::File::create(self.path(file_name)).unwrap();
        let child = self
            .kubectl_command(args)
            .stdout(file)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        KubectlProcess {
            child,
            output_path: self.path(file_name),
        }
    }

    /// Sends a request over plain HTTP, as the administrator.
    pub async fn http(&self, method: Method, path: &str, media: &str, body: impl Into<Bytes>) -> Reply {
        self.http_raw(method, path, &[("content-type", media)], body)
            .await
            .into_reply()
    }

    pub async fn http_raw(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> RawReply {
        let address = self.plain_url.trim_start_matches("http://");
        let stream = TcpStream::connect(address).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);

        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", address);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let response = sender
            .send_request(request.body(Full::new(body.into())).unwrap())
            .await
            .unwrap();

        let (head, body) = response.into_parts();
        RawReply {
            code: head.status.as_u16(),
            headers: head.headers,
            body: body.collect().await.unwrap().to_bytes(),
        }
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.http(Method::GET, path, "application/json", "").await
    }

    pub async fn post(&self, path: &str, body: &Value) -> Reply {
        self.http(Method::POST, path, "application/json", body.to_string())
            .await
    }

    pub async fn put(&self, path: &str, body: &Value) -> Reply {
        self.http(Method::PUT, path, "application/json", body.to_string())
            .await
    }

    pub async fn delete(&self, path: &str) -> Reply {
        self.http(Method::DELETE, path, "application/json", "").await
    }

    /// Opens a watch over plain HTTP.
    pub async fn watch(&self, path: &str) -> Watch {
        let address = self.plain_url.trim_start_matches("http://");
        let stream = TcpStream::connect(address).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);

        let request = Request::get(path)
            .header("host", address)
            .body(Full::new(Bytes::new()))
            .unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        Watch::new(response.into_body())
    }

    /// The complete lines of the audit log. The server may be writing: text after the last line feed is an
    /// incomplete line.
    pub fn audit_events(&self) -> Vec<Value> {
        let text = std::fs::read(self.path(AUDIT_LOG)).unwrap_or_default();
        let complete_len = text
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        text[..complete_len]
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
            .map(|line| serde_json::from_slice(line).unwrap())
            .collect()
    }

    /// Waits for the line of the only request with this user agent. It parses no other lines, because tests
    /// make hundreds of requests.
    pub async fn wait_for_audit_event_of(&self, user_agent: &str) -> Value {
        let start = Instant::now();
        let field = format!("\"userAgent\":{}", Value::from(user_agent));

        loop {
            let text = std::fs::read_to_string(self.path(AUDIT_LOG)).unwrap_or_default();
            let line = text.lines().rfind(|line| line.contains(&field));
            if let Some(line) = line.and_then(|line| serde_json::from_str(line).ok()) {
                return line;
            }

            assert!(
                start.elapsed() < TIMEOUT,
                "{user_agent} is not in the audit log: {text}"
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Waits for a line in the audit log, and returns it.
    pub async fn wait_for_audit_event(&self, what: &str, expected: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            if let Some(line) = self.audit_events().into_iter().find(&expected) {
                return line;
            }

            assert!(
                start.elapsed() < TIMEOUT,
                "{what} is not in the audit log: {:#?}",
                self.audit_events()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

fn minor_version(file: &Path) -> Option<u32> {
    file.file_name()?
        .to_str()?
        .strip_prefix("kubectl.1.")?
        .parse()
        .ok()
}

/// The oldest and the newest kubectl of this machine. Other versions are in the directory of the one on the
/// PATH, as `kubectl.1.NN`.
pub fn kubectls() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join("kubectl"))
        .find(|file| file.is_file());
    let found = found.expect("kubectl on the PATH");

    let siblings = std::fs::read_dir(found.canonicalize().unwrap().parent().unwrap()).unwrap();
    let mut versions: Vec<PathBuf> = siblings
        .map(|entry| entry.unwrap().path())
        .filter(|file| minor_version(file).is_some())
        .collect();
    versions.sort_by_key(|file| minor_version(file));

    match &versions[..] {
        [] => vec![found],
        [one] => vec![one.clone()],
        [oldest, .., newest] => vec![oldest.clone(), newest.clone()],
    }
}

/// Path of the audit log in the test directory.
pub const AUDIT_LOG: &str = "audit/audit.log";

pub fn enable_audit_log(config: &mut Config) {
    let dir = config.data_dir.parent().unwrap();
    config.audit = Some(AuditConfig {
        path: dir.join(AUDIT_LOG),
        bytes_max: 100_000_000,
        backups_max: 1,
    });
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum EventType {
    Added,
    Modified,
    Deleted,
    Bookmark,
    Error,
}

/// The type of a watch event, and the name of its object.
#[derive(Debug, PartialEq, Eq)]
pub struct NamedEvent {
    pub event_type: EventType,
    pub name: String,
}

impl NamedEvent {
    pub fn new(event_type: EventType, name: &str) -> Self {
        Self {
            event_type,
            name: name.to_string(),
        }
    }

    pub fn parse(event: &Value) -> Self {
        let event_type = serde_json::from_value(event["type"].clone()).unwrap();
        let name = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
        Self::new(event_type, name)
    }
}

pub struct Watch {
    body: hyper::body::Incoming,
    buffer: Vec<u8>,
}

impl Watch {
    pub fn new(body: hyper::body::Incoming) -> Self {
        Self {
            body,
            buffer: Vec::new(),
        }
    }

    /// The next event that is not about [`ROOT_CA`], or `None` if the server has closed the watch.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                let event: Value = serde_json::from_slice(&line).unwrap();
                if event["object"]["metadata"]["name"] == ROOT_CA {
                    continue;
                }
                return Some(event);
            }

            let frame = tokio::time::timeout(TIMEOUT, self.body.frame())
                .await
                .expect("an event in time")?;
            self.buffer
                .extend_from_slice(&frame.unwrap().into_data().unwrap());
        }
    }

    /// Returns the type of the next event and the name of its object.
    pub async fn next_named(&mut self) -> NamedEvent {
        NamedEvent::parse(&self.next().await.expect("the watch goes on"))
    }
}

pub struct KubectlProcess {
    child: Child,
    output_path: PathBuf,
}

impl KubectlProcess {
    /// Waits for a condition of the output.
    pub async fn wait_for_output(&self, expected: impl Fn(&str) -> bool) -> String {
        let start = Instant::now();
        loop {
            let text = std::fs::read_to_string(&self.output_path).unwrap();
            if expected(&text) {
                return text;
            }

            assert!(start.elapsed() < TIMEOUT, "kubectl has only said: {text}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn wait_for_exit(mut self) -> bool {
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.success();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("kubectl does not end");
    }
}

impl Drop for KubectlProcess {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn write_private(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt as _;

    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// The status code in the first line of an HTTP/1.1 response.
pub fn status_code(response: &str) -> u16 {
    let code = response
        .strip_prefix("HTTP/1.1 ")
        .and_then(|rest| rest.get(..3)?.parse().ok());
    code.unwrap_or_else(|| panic!("not an HTTP/1.1 response: {response}"))
}

/// Reads from a connection until a text appears.
pub async fn read_until(stream: &mut TcpStream, expected: &str) -> String {
    let mut response = String::new();
    let mut buffer = [0; 4096];
    while !response.contains(expected) {
        let read = tokio::time::timeout(TIMEOUT, stream.read(&mut buffer))
            .await
            .expect("an answer in time")
            .unwrap();
        assert!(read > 0, "the connection ended with: {response}");
        response.push_str(&String::from_utf8_lossy(&buffer[..read]));
    }

    response
}
