//! Reports, and API servers that return none.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::StatusCode;
use serde_json::{Value, json};
use svcnet_etcd::State::{self, Healthy, Leaderless, Unreachable};

use super::*;
use crate::host_health::Failure;

/// A report on the members s1, s2 and so on.
pub(crate) fn report_json(states: &[State]) -> Value {
    let members: Vec<Value> = states
        .iter()
        .zip(1..)
        .map(|(state, number)| json!({"name": format!("s{number}"), "state": state, "reason": "refused"}))
        .collect();
    json!({"reporter": "s1", "members": members})
}

fn parse(report: Value) -> Report {
    serde_json::from_value(report).unwrap()
}

fn ids(status: &EtcdStatus) -> Vec<Id> {
    status.findings(true).iter().map(|finding| finding.id).collect()
}

fn reported(report: Value) -> EtcdStatus {
    EtcdStatus::of(Response::Report(parse(report)), Ok(None))
}

#[test]
fn each_problem_of_a_working_cluster_is_a_finding() {
    assert_eq!(reported(report_json(&[Healthy; 3])), EtcdStatus::default());
    assert_eq!(ids(&reported(report_json(&[Healthy; 2]))), [Id::EtcdTwoMembers]);

    let mut report = report_json(&[Healthy, Healthy, Unreachable]);
    report["members"][0]["alarms"] = json!(["noSpace"]);
    report["members"][1]["fsyncP99Millis"] = json!(512);

    let status = reported(report);
    assert_eq!(
        ids(&status),
        [Id::EtcdAlarm, Id::EtcdMemberFailed, Id::EtcdDiskSlow]
    );
    assert_eq!(status.findings[1].object.to_string(), "EtcdMember/s3");
    assert!(status.findings[1].text.contains("svcnet etcd remove s3"));
    assert_eq!(Headline(&status).to_string(), "");
}

#[test]
fn the_inspection_replaces_a_missing_report() {
    let report = parse(report_json(&[Leaderless, Unreachable, Unreachable]));
    let status = EtcdStatus::of(Response::Failed("refused".to_string()), Ok(Some(report)));
    assert_eq!(
        ids(&status),
        [Id::EtcdQuorumLost, Id::EtcdMemberFailed, Id::EtcdMemberFailed]
    );

    let headline = Headline(&status).to_string();
    assert!(headline.contains("svcnet etcd reset"), "{headline}");
    assert!(!headline.contains("svcnet etcd remove"), "{headline}");

    let status = EtcdStatus::of(Response::Denied, Err(anyhow::anyhow!("the state is corrupt")));
    assert_eq!(status.findings(false)[0].id, Id::DatastoreUnchecked);
}

#[test]
fn a_missing_disk_explains_its_member_and_a_lost_quorum_explains_silent_agents() {
    let mut report = report_json(&[Leaderless, Unreachable, Unreachable]);
    report["members"][1]["address"] = json!("192.0.2.2");
    let status = reported(report);
    assert_eq!(status.member_at([IpAddr::from([192, 0, 2, 9])]), None);
    let name = status.member_at([IpAddr::from([192, 0, 2, 2])]).unwrap();

    let mut findings = status.findings(true);
    findings.push(Finding::of_node(Id::DataDirectoryMissing, &name, "no disk"));
    for node in ["s1", "s3"] {
        findings.push(Finding::of_node(Id::AgentDown, node, "no agent").detail(Detail::SilentHost));
    }
    crate::causes::group(&mut findings, &svcnet_why::Cluster::default(), Some(&name));

    for (id, node, cause) in [
        (Id::AgentDown, "s1", Some(Id::EtcdQuorumLost)),
        (Id::EtcdMemberFailed, "s2", Some(Id::DataDirectoryMissing)),
        (Id::AgentDown, "s3", None),
        (Id::EtcdMemberFailed, "s3", Some(Id::AgentDown)),
    ] {
        let finding = findings
            .iter()
            .find(|finding| finding.id == id && finding.node.as_deref() == Some(node));
        assert_eq!(
            finding.unwrap().caused_by.as_ref().map(|cause| cause.id),
            cause,
            "{node}"
        );
    }
}

#[test]
fn an_excluded_host_is_reported_although_another_server_responds() {
    let others = Response::Report(parse(report_json(&[Healthy; 2])));
    let own = parse(json!({"reporter": "s3", "exclusion": "its member was removed"}));
    let status = EtcdStatus::of(others, Ok(Some(own)));

    assert_eq!(ids(&status), [Id::EtcdServerExcluded, Id::EtcdTwoMembers]);
    assert_eq!(
        status.outage().unwrap().command.as_deref(),
        Some("svcnet etcd rejoin")
    );
}

/// Groups the findings on s3, whose member the others report as failed, and whose service is down.
fn group_with_server(own: Value, failure: Failure, text: &str) -> Vec<Finding> {
    let others = Response::Report(parse(report_json(&[Healthy, Healthy, Unreachable])));
    let mut findings = EtcdStatus::of(others, Ok(Some(parse(own)))).findings(true);
    findings.push(Finding::of_node(Id::AgentDown, "s3", text).detail(Detail::Service(failure)));
    crate::causes::group(&mut findings, &svcnet_why::Cluster::default(), Some("s3"));
    findings
}

fn roots(findings: &[Finding]) -> Vec<Id> {
    let roots = findings.iter().filter(|finding| finding.caused_by.is_none());
    roots.map(|finding| finding.id).collect()
}

#[test]
fn a_server_that_refuses_to_start_explains_its_service_and_its_member() {
    for (own, error, cause) in [
        (
            json!({"reporter": "s3", "exclusion": "its member was removed"}),
            "this server is excluded from etcd, because its member was removed",
            Id::EtcdServerExcluded,
        ),
        (
            json!({"reporter": "s3", "isRestored": true}),
            "this server was restored from a backup of a cluster with several servers",
            Id::EtcdServerRestored,
        ),
    ] {
        let crash = format!("svcnet-server is crashing (last error: {error})");
        for (failure, text) in [
            (Failure::Crashing, crash.as_str()),
            (Failure::NotListening, "svcnet-server does not accept connections"),
        ] {
            let findings = group_with_server(own.clone(), failure, text);
            assert_eq!(roots(&findings), [cause], "{text}");

            let causes = crate::causes::Causes::of(&findings).to_string();
            assert!(causes.contains("    -> [AgentDown] s3: "), "{causes}");
            assert!(causes.contains("svcnet etcd remove s3"), "{causes}");
        }
    }
}

#[test]
fn the_member_of_an_excluded_server_must_be_removed_instead_of_started() {
    let headline = |excluded: &str, states: &[State]| {
        let own = parse(json!({"reporter": excluded, "exclusion": "its member was removed"}));
        let others = Response::Report(parse(report_json(states)));
        Headline(&EtcdStatus::of(others, Ok(Some(own)))).to_string()
    };

    let text = headline("s3", &[Healthy, Healthy, Unreachable]);
    let remedy = "if another host has replaced this one as s3, check that host. Otherwise, run `svcnet etcd \
                  remove s3` on another server";
    assert!(text.contains(remedy), "{text}");
    assert!(!text.contains("start the server s3"), "{text}");

    let text = headline("s4", &[Healthy, Healthy, Unreachable]);
    assert!(text.contains("start the server s3"), "{text}");

    let text = headline("s3", &[Leaderless, Unreachable, Unreachable]);
    assert!(!text.contains("svcnet etcd remove"), "{text}");
}

#[test]
fn an_exclusion_does_not_replace_the_remedy_for_a_crash() {
    for (states, crash, remedy) in [
        (
            [Healthy, Healthy, Unreachable],
            "no space left on device",
            "correct that on s3",
        ),
        (
            [Leaderless, Unreachable, Unreachable],
            "panic",
            "start the other servers",
        ),
    ] {
        let mut others = report_json(&states);
        others["members"][2]["crash"] = json!(crash);
        let own = parse(json!({"reporter": "s3", "exclusion": "its member was removed"}));
        let text = Headline(&EtcdStatus::of(Response::Report(parse(others)), Ok(Some(own)))).to_string();

        assert!(text.contains(remedy), "{text}");
        assert!(!text.contains("svcnet etcd remove"), "{text}");
    }
}

#[test]
fn an_exclusion_hides_no_other_failure_of_the_service() {
    let own = json!({"reporter": "s3", "exclusion": "its member was removed"});
    for (failure, text) in [
        (
            Failure::Crashing,
            "svcnet-server is crashing (last error: permission denied)",
        ),
        (Failure::Stopped, "svcnet-server is stopped"),
        (Failure::Hung, "svcnet-server is running, but does not respond"),
    ] {
        let findings = group_with_server(own.clone(), failure, text);
        assert!(roots(&findings).contains(&Id::AgentDown), "{text}");
    }
}

#[tokio::test]
async fn a_server_without_a_report_gives_no_finding_and_is_not_queried_again() {
    for code in [StatusCode::NOT_FOUND, StatusCode::FORBIDDEN, StatusCode::OK] {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let server: Router = Router::new().fallback(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            std::future::ready((code, "<html>"))
        });

        let data_dir = tempfile::tempdir().unwrap();
        let client = kube::Client::new(server, "default");
        let reader = EtcdReader::new(Some(client), Some(data_dir.path().to_path_buf()));
        for _ in 0..2 {
            assert_eq!(reader.read().await, EtcdStatus::default(), "{code}");
        }
        assert_eq!(requests.load(Ordering::Relaxed), 1);
    }
}

/// The findings and the number of requests, with a server that has just made the `old` report.
async fn read_with_renewal(old: &impl ToString, new: &impl ToString) -> (Vec<Id>, usize) {
    let renewal = tokio::time::Instant::now() + REPORT_INTERVAL;
    let requests = Arc::new(AtomicUsize::new(0));
    let (counter, old, new) = (requests.clone(), old.to_string(), new.to_string());
    let server: Router = Router::new().fallback(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        let is_renewed = tokio::time::Instant::now() > renewal;
        std::future::ready(if is_renewed { new.clone() } else { old.clone() })
    });

    let reader = EtcdReader::new(Some(kube::Client::new(server, "default")), None);
    (ids(&reader.read().await), requests.load(Ordering::Relaxed))
}

#[tokio::test(start_paused = true)]
async fn a_member_has_failed_only_if_it_still_has_no_leader_in_the_next_report() {
    let report = |third| report_json(&[Healthy, Healthy, third]);
    for (old, new, expected) in [
        (Healthy, Healthy, (vec![], 1)),
        (Unreachable, Healthy, (vec![Id::EtcdMemberFailed], 1)),
        (Leaderless, Healthy, (vec![], 2)),
        (Leaderless, Leaderless, (vec![Id::EtcdMemberFailed], 2)),
    ] {
        let found = read_with_renewal(&report(old), &report(new)).await;
        assert_eq!(found, expected, "{old}, then {new}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_third_server_is_not_advised_when_one_has_just_joined() {
    let (two, three) = (report_json(&[Healthy; 2]), report_json(&[Healthy; 3]));
    let mut joining = three.clone();
    joining["members"][2]["role"] = json!("learner");

    for (old, new, expected) in [
        (&joining, &three, (vec![], 2)),
        (&joining, &joining, (vec![Id::EtcdTwoMembers], 2)),
        (&two, &two, (vec![Id::EtcdTwoMembers], 1)),
    ] {
        assert_eq!(read_with_renewal(old, new).await, expected, "{old}, then {new}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_quorum_is_reported_before_the_leader_has_stepped_down() {
    let old = report_json(&[Healthy, Unreachable]);
    let new = report_json(&[Leaderless, Unreachable]);
    let (found, requests) = read_with_renewal(&old, &new).await;
    assert_eq!((found[0], requests), (Id::EtcdQuorumLost, 2));

    // The reporter may be the only one that cannot reach the member.
    assert_eq!(
        read_with_renewal(&old, &old).await,
        (vec![Id::EtcdMemberFailed], 2)
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_recheck_keeps_the_finding() {
    let old = report_json(&[Healthy, Healthy, Leaderless]);
    // A page that is not JSON counts as an absent route.
    for new in [r#"{"members": "unreadable"}"#, "<html>"] {
        let found = read_with_renewal(&old, &new).await;
        assert_eq!(found, (vec![Id::EtcdMemberFailed], 2), "{new}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_is_not_a_lost_quorum() {
    let (electing, healthy) = (report_json(&[Leaderless; 3]), report_json(&[Healthy; 3]));
    assert_eq!(read_with_renewal(&electing, &healthy).await, (vec![], 2));
    assert_eq!(
        read_with_renewal(&electing, &electing).await,
        (vec![Id::EtcdQuorumLost], 2)
    );

    let minority = report_json(&[Leaderless, Unreachable, Unreachable]);
    let (found, requests) = read_with_renewal(&minority, &healthy).await;
    assert_eq!((found[0], requests), (Id::EtcdQuorumLost, 1));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_hangs_matters_only_if_the_api_works() {
    let server: Router = Router::new().fallback(std::future::pending::<()>);
    let status = EtcdReader::new(Some(kube::Client::new(server, "default")), None)
        .read()
        .await;

    assert_eq!(ids(&status), [Id::DatastoreUnchecked]);
    assert!(status.findings(false).is_empty());
}

#[test]
fn a_split_and_corruption_have_their_remedies() {
    let mut report = report_json(&[Healthy; 3]);
    report["splitServers"] = json!(["s4"]);
    report["isInconsistent"] = json!(true);

    let status = reported(report);
    assert_eq!(ids(&status), [Id::EtcdAlarm, Id::EtcdClusterSplit]);
    assert!(status.findings[0].remedy.contains("svcnet etcd reset"));
    assert!(status.findings[1].remedy.contains("svcnet etcd rejoin --force"));
}

#[test]
fn a_restored_host_is_the_headline_although_the_others_miss_its_member() {
    let others = Response::Report(parse(report_json(&[Healthy, Healthy, Unreachable])));
    let own = parse(json!({"reporter": "s3", "isRestored": true}));
    let status = EtcdStatus::of(others, Ok(Some(own)));

    let headline = Headline(&status).to_string();
    assert!(headline.starts_with("[EtcdServerRestored]"), "{headline}");
    assert!(headline.contains("the etcd member s3 has failed"), "{headline}");
}
