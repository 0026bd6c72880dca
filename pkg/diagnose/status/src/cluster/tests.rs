//! `svcnet status` against API servers that fail.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;

use axum::http::StatusCode;
use serde_json::{Value, json};
use svcnet_etcd::State::{self, Healthy, Leaderless, Unreachable};
use tokio::net::TcpSocket;

use super::*;
use crate::catalogue::FindingId::*;
use crate::etcd::tests::report_json;

/// The output of the command.
struct Output {
    text: String,
    json: Value,
    ids: Vec<FindingId>,
}

fn status_of(server: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kubeconfig");
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": server, "insecure-skip-tls-verify": true}}],
        "users": [{"name": "test", "user": {"token": "test"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    });
    std::fs::write(&path, kubeconfig.to_string()).unwrap();

    let host = HostStatus::of_node("n1", Err(anyhow::anyhow!("not running")));
    let status = ClusterStatus::read(&host, |_| path.clone());
    let json: Value = serde_json::from_str(&crate::json(&host, &status).unwrap()).unwrap();
    assert_eq!(json["findings"], json!(status.findings()));

    Output {
        text: status.to_string(),
        json,
        ids: status.findings().iter().map(|finding| finding.id).collect(),
    }
}

/// Starts a server that responds with the status and body for each path, and returns its URL. Its thread
/// exits with the process.
fn start_server(respond: impl Fn(&str) -> (StatusCode, Value) + Clone + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let respond = respond.clone();
            thread::spawn(move || serve_request(stream, respond));
        }
    });
    url
}

fn serve_request(mut stream: TcpStream, respond: impl Fn(&str) -> (StatusCode, Value)) {
    let head: Vec<String> = BufReader::new(&stream)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else {
        return;
    };

    let (code, body) = respond(path);
    let body = body.to_string();
    let length = body.len();
    _ = write!(
        stream,
        "HTTP/1.1 {code}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
}

fn failure(code: StatusCode) -> (StatusCode, Value) {
    (
        code,
        json!({"status": "Failure", "code": code.as_u16(), "message": "not now"}),
    )
}

#[test]
fn an_unreachable_api_is_reported_with_its_address() {
    // The socket reserves the port, but does not listen.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let server = format!("https://{}", socket.local_addr().unwrap());

    let output = status_of(&server);
    assert_eq!(output.ids, [ApiUnreachable, AgentDown]);

    let error = output.json["apiError"].as_str().unwrap();
    assert!(
        error.starts_with(&format!("query the API server {server} of /")),
        "{error}"
    );
    assert!(
        error.ends_with(
            "/kubeconfig: cannot connect: Connection refused (os error 111). That address is this host: start \
             its server, or, in a kubeconfig copied from a server, replace it with the server's"
        ),
        "{error}"
    );
    assert_eq!(output.json["findings"][0]["cause"], error);
    assert!(
        output.text.contains(&format!("\nAPI: {error}\n")),
        "{}",
        output.text
    );
}

#[test]
fn a_server_that_denies_access_is_not_unreachable() {
    for (code, id, cause) in [
        (StatusCode::UNAUTHORIZED, ApiAccessDenied, "refuses the token"),
        (StatusCode::FORBIDDEN, ApiAccessDenied, "not now"),
        (StatusCode::SERVICE_UNAVAILABLE, ApiUnreachable, "not now"),
    ] {
        let output = status_of(&start_server(move |_| failure(code)));
        assert_eq!(output.ids, [id, AgentDown], "{code}");
        assert!(
            output.json["apiError"].as_str().unwrap().contains(cause),
            "{}",
            output.json
        );
    }
}

/// A server with managed etcd. Its lists are empty if `code` is 200, and otherwise fail.
fn status_with_etcd(states: &[State], code: StatusCode) -> Output {
    let report = report_json(states);
    status_of(&start_server(move |path| match path {
        svcnet_etcd::REPORT_PATH => (StatusCode::OK, report.clone()),
        _ if code == StatusCode::OK => (code, json!({"metadata": {}, "items": []})),
        _ => failure(code),
    }))
}

#[test]
fn a_lost_quorum_comes_first() {
    // A server may still list objects from its memory.
    for code in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK] {
        let output = status_with_etcd(&[Leaderless, Unreachable, Unreachable], code);
        let mut expected = vec![EtcdQuorumLost, EtcdMemberFailed, EtcdMemberFailed];
        if code != StatusCode::OK {
            expected.insert(1, ApiUnreachable);
            assert_eq!(output.json["findings"][1]["causedBy"]["id"], "EtcdQuorumLost");
        }
        assert_eq!(output.ids[..expected.len()], expected);
        assert_eq!(output.json["findings"][0]["command"], "svcnet etcd reset");

        let lines: Vec<&str> = output.text.lines().collect();
        assert!(lines[0].starts_with("[EtcdQuorumLost] "), "{lines:#?}");
        assert!(lines[1].contains("svcnet etcd reset"), "{lines:#?}");
        assert_eq!(output.text.matches("[EtcdMemberFailed]").count(), 2);
    }
}

#[test]
fn a_failed_member_follows_the_cluster() {
    let output = status_with_etcd(&[Healthy, Healthy, Unreachable], StatusCode::OK);
    assert_eq!(output.ids[0], EtcdMemberFailed);
    assert!(
        output.text.contains("\nDatastore:\n  [EtcdMemberFailed] "),
        "{}",
        output.text
    );
}

#[test]
fn a_missing_pod_cidr_is_read_again_if_the_new_agent_no_longer_waits_for_it() {
    let no_route = |why: &str| {
        Finding::of_node(
            OverlayRouteMissing,
            "n1",
            format!("no route to pods of n2: {why}"),
        )
    };
    let no_cidr = || no_route("its Node has no pod CIDR");
    let waiting = Finding::of_node(
        RoleNotReady,
        "n2",
        "not ready: overlay: waiting for a pod CIDR for this node",
    );

    let may_be_outdated = |has_new_agent, mut findings| {
        causes::group(&mut findings, &Cluster::default(), None);
        let status = ClusterStatus {
            has_new_agent,
            findings,
            ..ClusterStatus::new(HostSection::ThisHost, Err(anyhow!("unused")))
        };
        status.may_be_outdated()
    };

    assert!(may_be_outdated(true, vec![no_cidr()]));
    assert!(!may_be_outdated(true, vec![no_cidr(), waiting]));
    assert!(!may_be_outdated(false, vec![no_cidr()]));
    assert!(!may_be_outdated(true, vec![no_route("its flannel uses VNI 2")]));
}
