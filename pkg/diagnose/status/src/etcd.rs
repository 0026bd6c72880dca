//! The findings about managed etcd. They are read apart from the objects of the API, which are unavailable
//! without a quorum.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use axum::http::Request;
use svcnet_etcd::{Directory, Problem, REPORT_INTERVAL, REPORT_PATH, Report, Role, State};
use svcnet_sync::Mutex;
use svcnet_why::gather::request_reason;
use tokio::time::{sleep, timeout};

use crate::catalogue::FindingId as Id;
use crate::cluster_findings::write_lines;
use crate::finding::{self, Detail, Finding, ObjectRef, Remedy};
use crate::inventory::FORBIDDEN_RETRY_INTERVAL;

/// The server waits a few seconds for members that do not respond.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(6);
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The time until a server has a new report, unless a member is slow to respond.
const RECHECK_DELAY: Duration = REPORT_INTERVAL.saturating_add(Duration::from_millis(500));

/// The findings about etcd. There are none if svcnet manages no etcd, or the user may not read its state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdStatus {
    findings: Vec<Finding>,
    /// Why the API server has returned no report.
    request_failure: Option<String>,
    /// The finding about a member that crashes at every start. Its server may be ready nevertheless.
    crash: Option<Finding>,
    member_names: BTreeMap<IpAddr, String>,
    /// Whether a finding may only reflect an election or a join.
    needs_recheck: bool,
}

/// Reads the [`EtcdStatus`], and does not repeat a refused request at once.
pub struct EtcdReader {
    client: Option<kube::Client>,
    data_dir: Option<PathBuf>,
    last_refusal: Mutex<Option<(Instant, Response)>>,
}

/// The API server's response to the request for its report.
#[derive(Debug, Clone)]
enum Response {
    Report(Report),
    /// The server has another datastore, or is not svcnet's or an older one.
    Absent,
    /// The user may not read the report, or has no client.
    Denied,
    Failed(String),
}

impl EtcdReader {
    /// `data_dir` is this host's, whose member is inspected if the API server returns no report. A caller
    /// that acts for another user passes `None`.
    pub fn new(client: Option<kube::Client>, data_dir: Option<PathBuf>) -> Self {
        Self {
            client,
            data_dir,
            last_refusal: Mutex::default(),
        }
    }

    pub async fn read(&self) -> EtcdStatus {
        let (first, _) = self.read_once().await;
        if !first.needs_recheck {
            return first;
        }

        sleep(RECHECK_DELAY).await;
        let (second, has_report) = self.read_once().await;
        // Only a report can show that the problem has ended.
        if has_report { second } else { first }
    }

    /// The status, and whether it is based on a report.
    async fn read_once(&self) -> (EtcdStatus, bool) {
        let response = self.request().await;
        let restored = self.data_dir.as_deref().and_then(svcnet_etcd::inspect_restored);
        let inspection = match &self.data_dir {
            // A restored server has neither an API nor a member.
            Some(_) if restored.is_some() => Ok(restored),
            Some(data_dir) if needs_inspection(&response, &Directory::new(data_dir)) => {
                inspect(data_dir).await
            }
            _ => Ok(None),
        };
        let has_report = matches!(response, Response::Report(_)) || matches!(inspection, Ok(Some(_)));
        (EtcdStatus::of(response, inspection), has_report)
    }

    async fn request(&self) -> Response {
        let last_refusal = self.last_refusal.lock().clone();
        if let Some((at, response)) = last_refusal
            && at.elapsed() < FORBIDDEN_RETRY_INTERVAL
        {
            return response;
        }
        let Some(client) = &self.client else {
            return Response::Denied;
        };

        let response = request_report(client).await;
        if matches!(response, Response::Absent | Response::Denied) {
            *self.last_refusal.lock() = Some((Instant::now(), response.clone()));
        }
        response
    }
}

async fn request_report(client: &kube::Client) -> Response {
    let request = match Request::get(REPORT_PATH).body(Vec::new()) {
        Ok(request) => request,
        Err(error) => return Response::Failed(error.to_string()),
    };
    let Ok(result) = timeout(ROUTE_TIMEOUT, client.request_text(request)).await else {
        return Response::Failed("the request timed out".to_string());
    };

    match result.map(|text| serde_json::from_str::<Report>(&text)) {
        Ok(Ok(report)) => Response::Report(report),
        Ok(Err(error)) if error.is_data() => {
            Response::Failed(format!("the report is probably from another release: {error}"))
        }
        // A proxy in front of another Kubernetes may respond to any path with a web page.
        Ok(Err(_)) => Response::Absent,
        Err(kube::Error::Api(status)) if status.code == 404 => Response::Absent,
        Err(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => Response::Denied,
        Err(error) => Response::Failed(request_reason(&error)),
    }
}

fn needs_inspection(response: &Response, directory: &Directory) -> bool {
    match response {
        // The client has failed over to another server, which knows nothing of an excluded one.
        Response::Report(_) => directory.is_excluded(),
        // If this host is a member, the kubeconfig belongs to another cluster.
        Response::Absent => false,
        Response::Denied | Response::Failed(_) => directory.is_member() || directory.is_excluded(),
    }
}

fn may_be_transient(problem: &Problem, report: &Report) -> bool {
    let mut members = report.members.iter();
    match problem {
        // A member keeps its leader for an election timeout after the quorum is lost.
        Problem::MemberFailed { .. } if has_healthy_minority(report) => true,
        // An election may have ended between the responses of two members.
        Problem::MemberFailed { name, .. } => {
            members.any(|member| member.name == *name && member.state == State::Leaderless)
        }
        // A majority that responds may be electing a leader.
        Problem::QuorumLost { responding, voters } => *responding > voters / 2,
        // The learner may have been promoted since the report was made.
        Problem::TwoMembers => members.any(|member| member.role == Role::Learner),
        _ => false,
    }
}

fn has_healthy_minority(report: &Report) -> bool {
    let voters = report
        .members
        .iter()
        .filter(|member| member.role != Role::Learner);
    let healthy = voters.clone().filter(|member| member.state == State::Healthy);
    (1..=voters.count() / 2).contains(&healthy.count())
}

async fn inspect(data_dir: &Path) -> anyhow::Result<Option<Report>> {
    timeout(INSPECTION_TIMEOUT, svcnet_etcd::inspect(data_dir))
        .await
        .context("the members are not responding")?
}

impl EtcdStatus {
    fn of(response: Response, inspection: anyhow::Result<Option<Report>>) -> Self {
        let mut status = Self::default();
        match response {
            Response::Report(report) => status.add(&report),
            Response::Failed(why) if matches!(inspection, Ok(None)) => status.request_failure = Some(why),
            Response::Absent | Response::Denied | Response::Failed(_) => {}
        }

        match inspection {
            Ok(Some(report)) => status.add(&report),
            Ok(None) => {}
            Err(error) => status.findings.push(unchecked(&format!("{error:#}"))),
        }

        status.advise_removal();
        finding::sort(&mut status.findings);
        status
    }

    /// If the others still list a server that cannot start, it can rejoin only after they have removed it.
    /// The member with its name may also be that of a replacement, which this host cannot tell.
    fn advise_removal(&mut self) {
        let refusal = self
            .findings
            .iter()
            .find(|finding| finding.prevents_server_start());
        let Some(name) = refusal.and_then(|finding| finding.node.clone()) else {
            return;
        };

        for finding in &mut self.findings {
            let is_its_member = finding.id == Id::EtcdMemberFailed && finding.node.as_ref() == Some(&name);
            let text = finding.text_without_remedy().to_string();
            // Without a quorum, the finding has no remedy, and the member cannot be removed. The remedy for
            // a crash already depends on the quorum and on etcd's message.
            if is_its_member && text != finding.text && finding.detail != Detail::CrashingMember {
                let remedy = format!(
                    "if another host has replaced this one as {name}, check that host. Otherwise, run \
                     `svcnet etcd remove {name}` on another server before this one rejoins"
                );
                *finding = Finding {
                    text,
                    ..finding.clone()
                }
                .remedy(remedy);
            }
        }
    }

    fn add(&mut self, report: &Report) {
        let problems = report.problems();
        for problem in &problems {
            let finding = problem_finding(problem, report);
            if matches!(problem, Problem::Crashing { .. }) {
                self.crash = Some(finding.clone());
            }
            self.needs_recheck |= may_be_transient(problem, report);
            self.findings.push(finding);
        }

        for member in &report.members {
            if let Some(address) = member.address.filter(|address| !address.is_loopback()) {
                self.member_names.insert(address, member.name.clone());
            }
        }
    }

    /// The name of the member that has one of these addresses.
    pub(crate) fn member_at(&self, addresses: impl IntoIterator<Item = IpAddr>) -> Option<String> {
        addresses
            .into_iter()
            .find_map(|address| self.member_names.get(&address).cloned())
    }

    /// The finding with the remedy that comes first. A crash explains a lost quorum.
    pub(crate) fn headline(&self) -> Option<&Finding> {
        match self.outage() {
            Some(outage) if outage.id != Id::EtcdQuorumLost => Some(outage),
            outage => self.crash.as_ref().or(outage),
        }
    }

    /// The findings, errors first. A failed request is a finding only if the rest of the API works.
    pub fn findings(&self, is_api_working: bool) -> Vec<Finding> {
        let mut findings = self.findings.clone();
        if is_api_working && let Some(why) = &self.request_failure {
            findings.push(unchecked(why));
        }
        findings
    }

    /// The finding that explains why a server does not serve the API: a lost quorum, its exclusion, or its
    /// restore.
    pub fn outage(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| {
            matches!(
                finding.id,
                Id::EtcdQuorumLost | Id::EtcdServerExcluded | Id::EtcdServerRestored
            )
        })
    }
}

/// The paragraph that starts the text of `svcnet status` during an outage or a crash loop. It is
/// empty otherwise.
pub(crate) struct Headline<'a>(pub(crate) &'a EtcdStatus);

impl fmt::Display for Headline<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(outage) = self.0.headline() else {
            return Ok(());
        };

        writeln!(
            f,
            "[{}] {}",
            outage.id,
            outage.cause.replace(char::is_control, " ")
        )?;
        writeln!(
            f,
            "  To recover: {}",
            outage.remedy.replace(char::is_control, " ")
        )?;
        write_lines(f, self.0.findings.iter().filter(|finding| *finding != outage))?;
        writeln!(f)
    }
}

fn problem_finding(problem: &Problem, report: &Report) -> Finding {
    let (id, command) = match problem {
        Problem::QuorumLost { .. } => (Id::EtcdQuorumLost, Some("svcnet etcd reset")),
        Problem::Excluded { .. } => (Id::EtcdServerExcluded, Some("svcnet etcd rejoin")),
        Problem::MemberFailed { .. } | Problem::Crashing { .. } => (Id::EtcdMemberFailed, None),
        Problem::Split { .. } => (Id::EtcdClusterSplit, None),
        Problem::Restored { .. } => (Id::EtcdServerRestored, None),
        Problem::Alarm { .. } | Problem::Inconsistent => (Id::EtcdAlarm, None),
        Problem::SlowDisk { .. } => (Id::EtcdDiskSlow, None),
        Problem::TwoMembers => (Id::EtcdTwoMembers, Some("svcnet token create --role server")),
        _ => (Id::DatastoreUnchecked, None),
    };

    let object = match problem.member() {
        Some(name) => ObjectRef::new("EtcdMember", name),
        None => ObjectRef::cluster(),
    };
    let detail = match problem {
        Problem::MemberFailed { name, reason } if *name == report.reporter && is_timeout(reason) => {
            Detail::HungMember
        }
        Problem::Crashing { .. } => Detail::CrashingMember,
        _ => Detail::None,
    };
    let finding = Finding {
        detail,
        node: problem.member().map(str::to_string),
        ..Finding::new(id, object, problem.message())
    };

    let remedy = report.remedy(problem);
    // The member's own remedy is to remove it, which needs a quorum.
    if matches!(problem, Problem::MemberFailed { .. }) && remedy.is_none() {
        return finding;
    }
    finding.remedy(Remedy {
        text: remedy.unwrap_or_else(|| problem.remedy()),
        command: command.map(str::to_string),
    })
}

/// The timeouts of the handshake and of the request are equal, so either may expire first.
fn is_timeout(reason: &str) -> bool {
    reason.contains("no response within") || reason.contains("no connection within")
}

fn unchecked(why: &str) -> Finding {
    let cause = format!("the state of the datastore is unknown: {why}");
    Finding::new(Id::DatastoreUnchecked, ObjectRef::cluster(), cause)
}

#[cfg(test)]
pub(crate) mod tests;
