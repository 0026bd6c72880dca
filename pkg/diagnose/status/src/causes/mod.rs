//! Groups findings under their root causes. Pure.
//!
//! A finding is a consequence only if there is evidence for that: its own message, or the state of its pods.
//! Any other finding stays on its own, so that repairing a cause hides no second problem.

mod pods;
mod rules;

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use svcnet_why::Cluster;

use self::pods::PodCauses;
use crate::catalogue::{FindingId as Id, Section};
use crate::finding::{self, CauseRef, Detail, Finding, write_line};

/// Sets [`Finding::caused_by`], and sorts the findings so that consequences follow their cause. `local_server`
/// is this host's node, if it is a server. The findings may have been grouped before.
pub(crate) fn group(findings: &mut Vec<Finding>, cluster: &Cluster, local_server: Option<&str>) {
    findings.retain(|finding| finding.id != Id::PodsDisrupted);
    for finding in findings.iter_mut() {
        finding.caused_by = None;
    }
    finding::sort(findings);

    let mut causes = rules::direct_causes(findings, local_server);
    let pods = PodCauses::of(findings, cluster);
    pods.explain_services(&mut causes);

    let mut disrupted: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (pod, cause) in pods.disrupted() {
        disrupted.entry(root(&causes, cause)).or_default().push(pod);
    }
    for (cause, pods) in disrupted {
        if findings[cause].prevents_server_start() || is_of_host(&findings[cause]) {
            findings.push(pods::finding(&findings[cause], &pods));
            causes.push(Some(cause));
        }
    }

    let roots: Vec<usize> = (0..findings.len()).map(|index| root(&causes, index)).collect();
    for (index, root) in roots.iter().copied().enumerate() {
        if index != root {
            findings[index].caused_by = Some(CauseRef {
                id: findings[root].id,
                object: findings[root].object.clone(),
            });
        }
    }

    let mut ordered: Vec<_> = findings.drain(..).enumerate().collect();
    ordered.sort_by_key(|(index, _)| (roots[*index], *index != roots[*index], *index));
    findings.extend(ordered.into_iter().map(|(_, finding)| finding));
}

/// Follows the direct causes, which the rules keep free of cycles.
fn root(causes: &[Option<usize>], index: usize) -> usize {
    let chain = std::iter::successors(Some(index), |index| causes[*index]);
    chain.take(causes.len()).last().unwrap_or(index)
}

fn is_of_host(finding: &Finding) -> bool {
    finding.id.section() == Section::Cause
        || finding.id == Id::DataDirectoryMissing
        || matches!(finding.detail, Detail::Service(_) | Detail::Disk(_))
}

/// The paragraph with the findings about hosts, and with all others that have consequences.
pub(crate) struct Causes<'a> {
    findings: Vec<&'a Finding>,
    keys: HashSet<(Id, &'a str)>,
}

impl<'a> Causes<'a> {
    /// Selects from the result of [`group`]. The headline about etcd is repeated only if it explains a
    /// finding about a host.
    pub(crate) fn of(findings: &'a [Finding]) -> Self {
        let groups = findings
            .chunk_by(|_, next| next.caused_by.is_some())
            .filter(|group| {
                is_of_host(&group[0])
                    || (group[0].prevents_server_start() && group.iter().any(is_of_host))
                    || (group.len() > 1 && group[0].id.section() != Section::Datastore)
            });
        let findings: Vec<&Finding> = groups.flatten().collect();
        Self {
            keys: findings
                .iter()
                .map(|finding| (finding.id, finding.text.as_str()))
                .collect(),
            findings,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.findings.is_empty()
    }

    pub(crate) fn has_error(&self) -> bool {
        self.findings.iter().copied().any(Finding::is_error)
    }

    pub(crate) fn contains(&self, finding: &Finding) -> bool {
        self.keys.contains(&(finding.id, finding.text.as_str()))
    }
}

impl fmt::Display for Causes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.is_empty() {
            writeln!(f, "Causes:")?;
        }

        for finding in &self.findings {
            match &finding.caused_by {
                None => write_line(f, "  ", finding, &finding.text)?,
                Some(cause) if has_own_remedy(finding.id, cause.id) => {
                    write_line(f, "    -> ", finding, &finding.text)?
                }
                Some(_) => write_line(f, "    -> ", finding, finding.text_without_remedy())?,
            }
        }
        Ok(())
    }
}

/// Usually only the remedy of the cause helps. But the member of a host that is gone or excluded must be
/// removed, and the finding of a Service has the command that corrects its image.
fn has_own_remedy(effect: Id, cause: Id) -> bool {
    matches!(
        (effect, cause),
        (
            Id::EtcdMemberFailed,
            Id::NodeNotReady | Id::AgentDown | Id::EtcdServerExcluded
        ) | (Id::ServiceNoEndpoints, Id::ImagePullFailed)
    )
}
