//! `/readyz` of a server whose store cannot take writes, although it can be read.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use http::StatusCode;
use http_body_util::BodyExt as _;
use kube::client::Body;
use serde::Serialize;
use svcnet_poll::future::wait_until;

use crate::etcd::Etcd;
use crate::servers::process::Server;

/// Stops one thread with ptrace(2) until standard input is closed. The kernel resumes it if this program is
/// killed.
const STOP_THREAD: &str = "import ctypes, os, sys
PTRACE_SEIZE, PTRACE_INTERRUPT, WAIT_ALL = 0x4206, 0x4207, 0x40000000
thread, ptrace = int(sys.argv[1]), ctypes.CDLL(None).ptrace
assert ptrace(PTRACE_SEIZE, thread, None, None) == 0 and ptrace(PTRACE_INTERRUPT, thread, None, None) == 0
os.waitpid(thread, WAIT_ALL)
print('stopped', flush=True)
sys.stdin.read()";

struct Response {
    status: StatusCode,
    body: String,
}

async fn get(client: &kube::Client, path: &str) -> Response {
    let request = http::Request::get(path).body(Body::empty()).unwrap();
    let (head, body) = client.send(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Response {
        status: head.status,
        body: String::from_utf8_lossy(&body).into_owned(),
    }
}

async fn until_ready(client: &kube::Client) {
    wait_until("the server is ready", async || {
        let response = get(client, "/readyz").await;
        response.status == StatusCode::OK && response.body == "ok"
    })
    .await;
}

async fn until_live_but_not_ready(client: &kube::Client, reason: &str) {
    wait_until(&format!("/readyz reports: {reason}"), async || {
        let response = get(client, "/readyz").await;
        response.status == StatusCode::INTERNAL_SERVER_ERROR && response.body.contains(reason)
    })
    .await;

    let liveness = get(client, "/livez").await;
    assert_eq!(liveness.status, StatusCode::OK, "{}", liveness.body);
    assert_eq!(liveness.body, "ok");
}

fn thread_name(thread: &std::fs::DirEntry) -> String {
    std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default()
}

/// To the rest of the server, a writer that is stopped looks like one that waits in fsync(2).
fn stop_writer(server: &Server) -> Child {
    let mut threads = std::fs::read_dir(format!("/proc/{}/task", server.pid()))
        .unwrap()
        .flatten();
    let writer = threads
        .find(|thread| thread_name(thread) == "store-writer\n")
        .unwrap();

    let mut tracer = Command::new("python3")
        .args(["-c", STOP_THREAD])
        .arg(writer.file_name())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let line = BufReader::new(tracer.stdout.take().unwrap()).lines().next();
    assert_eq!(line.unwrap().unwrap(), "stopped");
    tracer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_disk_hangs_is_live_but_not_ready() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(&dir.path().join("one"), "one", &[]).without_controllers();
    let client = server.start().await;
    until_ready(&client).await;

    let mut tracer = stop_writer(&server);
    until_live_but_not_ready(&client, "the disk did not respond").await;

    // Closes its standard input.
    tracer.wait().unwrap();
    until_ready(&client).await;
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum AlarmAction {
    Activate,
    Deactivate,
}

/// Raises or clears etcd's alarm for a full database.
fn alarm(etcd: &Etcd, action: AlarmAction) {
    let mut curl = Command::new("curl");
    // OpenSSL takes etcd's certificate for self-signed, because its subject is that of the test's CA.
    curl.args([
        "--silent",
        "--show-error",
        "--fail",
        "--insecure",
        "--noproxy",
        "*",
    ]);
    for (flag, file) in [("--cert", "client.crt"), ("--key", "client.key")] {
        curl.arg(flag).arg(etcd.file(file));
    }

    let request = serde_json::json!({
        "action": action,
        "memberID": 1,
        "alarm": "NOSPACE",
    });
    curl.args([
        "--data",
        &request.to_string(),
        &format!("{}/v3/maintenance/alarm", etcd.url()),
    ]);

    let output = curl.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_etcd_is_full_is_live_but_not_ready() {
    let etcd = Etcd::start().await;
    let mut server = Server::new(
        &etcd.file("one"),
        "one",
        &Server::etcd_args(&etcd, "a-secret-of-our-own"),
    );
    let client = server.start().await;
    until_ready(&client).await;

    // The controllers' Lease is the write that etcd refuses.
    alarm(&etcd, AlarmAction::Activate);
    until_live_but_not_ready(&client, "etcdctl alarm disarm").await;

    alarm(&etcd, AlarmAction::Deactivate);
    until_ready(&client).await;
}
