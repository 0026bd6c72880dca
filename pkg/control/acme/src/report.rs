//! Reports the state and the problems, each with its remedy: as a feature, in the log, and as Events.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ObjectReference;
use svcnet_model::acme;
use svcnet_model::wellknown::component;
use svcnet_runtime::Context;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::feature::{Feature, Problem, ProblemId};

use crate::clock::time;
use crate::config::Config;
use crate::dns;
use crate::domains::{Hosts, is_below_wildcard};
use crate::limits::Urgency;
use crate::plan::Cause;
use crate::schedule::{Candidate, Slots};
use crate::state::State;
use crate::view::{Request, SkippedRequest, View, secret_reference};

const PROBLEMS_MAX: usize = 100;

pub(crate) struct Reporter {
    context: Context,
    pub(crate) recorder: Recorder,
    /// The problems that have an Event.
    reported: Vec<Problem>,
}

/// What the controller knows after a pass.
pub(crate) struct Snapshot<'a> {
    pub(crate) config: &'a Config,
    pub(crate) view: &'a View,
    pub(crate) skipped: &'a [SkippedRequest],
    pub(crate) candidates: &'a [Candidate<'a>],
    pub(crate) state: &'a State,
    pub(crate) slots: &'a Slots,
    pub(crate) now: i64,
}

/// A problem with the object that it concerns.
struct ObjectProblem {
    object: ObjectReference,
    problem: Problem,
    /// The expiry and retry times, which the status appends to the problem's cause.
    times: String,
}

impl Reporter {
    pub(crate) fn new(context: Context, recorder: Recorder) -> Self {
        Self {
            context,
            recorder,
            reported: Vec::new(),
        }
    }

    pub(crate) fn report(&mut self, snapshot: &Snapshot<'_>) {
        let mut reported = Vec::new();
        let mut problems = Vec::new();
        for ObjectProblem {
            object,
            mut problem,
            times,
        } in snapshot.problems()
        {
            // Events omit the times, so that a repeated failure appears once.
            if !self.reported.contains(&problem) {
                let message = format!("{}; {}", problem.cause, problem.remedy);
                let reason = match problem.id {
                    ProblemId::AcmeRecordNotRemoved => "RecordNotRemoved",
                    _ => "CertificateNotIssued",
                };
                self.recorder.warning(object, reason, message);
            }
            reported.push(problem.clone());

            problem.cause += &times;
            problems.push(problem);
        }

        Feature::new(snapshot.states(), problems).publish(&self.context.health, component::ACME);
        self.reported = reported;
    }
}

impl Snapshot<'_> {
    fn states(&self) -> Vec<String> {
        let valid = self
            .candidates
            .iter()
            .filter_map(|candidate| self.view.issued.get(candidate.secret))
            .filter(|issued| issued.not_after > self.now)
            .count();
        let mut states = vec![format!(
            "certificates from {}: {valid} of {} valid",
            self.config.server,
            self.candidates.len()
        )];

        if !self.config.wildcard_hosts.is_empty()
            && let Some(issued) = self.view.issued.get(&acme::wildcard_secret())
        {
            let hosts: Vec<&str> = issued.hosts.iter().map(String::as_str).collect();
            states.push(format!(
                "the wildcard certificate for {} expires at {}",
                hosts.join(", "),
                time(issued.not_after)
            ));
        }
        states
    }

    /// The problems, the most severe first, so that those of one tenant cannot hide the others.
    fn problems(&self) -> Vec<ObjectProblem> {
        let mut problems = Vec::from_iter(self.settings_problem());
        problems.extend(self.records_problem());

        // Namespaces take turns, each with its renewals first.
        let mut candidates = Vec::from_iter(self.candidates);
        candidates.sort_by_key(|candidate| candidate.urgency());

        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut turns: Vec<Vec<ObjectProblem>> = Vec::new();
        for candidate in candidates {
            let count = counts.entry(candidate.secret.namespace.as_str()).or_default();
            if *count < PROBLEMS_MAX
                && let Some(problem) = self.order_problem(candidate)
            {
                turns.resize_with(turns.len().max(*count + 1), Vec::new);
                turns[*count].push(problem);
                *count += 1;
            }
        }
        problems.extend(turns.into_iter().flatten());

        for skipped in self.skipped.iter().take(PROBLEMS_MAX) {
            let id = ProblemId::AcmeSkipped;
            let mut found = ObjectProblem::new(id, &skipped.object_ref, &skipped.reason, skipped.remedy);
            found.problem.hosts = skipped.hosts.iter().cloned().collect();
            problems.push(found);
        }

        problems.truncate(PROBLEMS_MAX);
        problems
    }

    fn settings_problem(&self) -> Option<ObjectProblem> {
        if !self.config.uses_dns() {
            return None;
        }

        let key = dns::secret_key();
        let (cause, remedy) = match self.view.dns_secret() {
            Some(secret) => {
                let mut cause = secret.error.clone()?;
                if secret.provider.is_some() {
                    cause += "; the previous settings stay in effect until the server restarts";
                }
                (cause, "correct the Secret".to_string())
            }
            None => {
                let remedy = format!(
                    "create it, here for Cloudflare: kubectl -n {} create secret generic {} \
                     --from-literal provider=cloudflare --from-literal api-token=TOKEN",
                    key.namespace, key.name
                );
                ("it does not exist, and DNS-01 needs it".to_string(), remedy)
            }
        };

        let id = ProblemId::AcmeDnsMisconfigured;
        Some(ObjectProblem::new(id, &secret_reference(&key), &cause, &remedy))
    }

    /// One problem stands for all records, which usually fail for the same reason.
    fn records_problem(&self) -> Option<ObjectProblem> {
        let entries = self.state.journal.entries();
        let failed: Vec<_> = entries.iter().filter(|entry| entry.error.is_some()).collect();
        let entry = failed
            .iter()
            .min_by_key(|entry| (entry.added_at, &entry.record.value))?;

        let cause = format!(
            "cannot remove the TXT record {} with the value {}: {}",
            entry.record.name,
            entry.record.value,
            entry.error.as_deref().unwrap_or_default()
        );
        let mut found = ObjectProblem::new(
            ProblemId::AcmeRecordNotRemoved,
            &secret_reference(&dns::secret_key()),
            &cause,
            "restore the access to the DNS provider, or delete the record there",
        );

        if failed.len() > 1 {
            found.times = format!("; {} records remain in all", failed.len());
        }
        Some(found)
    }

    fn order_problem(&self, candidate: &Candidate<'_>) -> Option<ObjectProblem> {
        let limits = &self.state.limits;
        if candidate.needed_at(limits, self.now) > self.now {
            return None;
        }

        let request = candidate.request;
        let (cause, reason) = if !request.dns_hosts.is_empty() && self.view.dns_provider().is_none() {
            let reason = format!("the Secret {} is missing or invalid", dns::secret_key());
            (Cause::DnsSettings, reason)
        } else if let Some(failure) = &candidate.failure {
            (failure.cause, failure.reason.clone())
        } else if self.slots.is_busy(request) {
            // Validations in progress count as failed, but are no problem yet.
            return None;
        } else {
            let delay = candidate.delay(limits, self.now)?;
            (delay.cause, delay.reason)
        };

        let id = match cause {
            Cause::Foreign => ProblemId::AcmeSkipped,
            _ => ProblemId::AcmeOrderFailed,
        };
        // The object of the default certificate is its Secret.
        let subject = if candidate.urgency() == Urgency::Default {
            Vec::from_iter(request.hosts.iter().map(String::as_str)).join(", ")
        } else {
            format!("the Secret {}", candidate.secret.name)
        };
        let text = format!("no new certificate for {subject}: {reason}");
        let remedy = order_remedy(cause, request, &self.config.wildcard_hosts);
        let mut found = ObjectProblem::new(id, &request.object_ref, &text, remedy);
        found.problem.hosts = request.hosts.iter().cloned().collect();

        if let Some(issued) = self.view.issued.get(candidate.secret) {
            found.times += &format!("; the current one expires at {}", time(issued.not_after));
        }
        let due_at = candidate.due_at(limits, self.now);
        if due_at > self.now && !matches!(cause, Cause::Foreign | Cause::DnsSettings) {
            found.times += &format!("; next attempt at {}", time(due_at));
        }
        Some(found)
    }
}

impl ObjectProblem {
    fn new(id: ProblemId, object: &ObjectReference, cause: &str, remedy: &str) -> Self {
        let kind = object.kind.as_deref().unwrap_or_default();
        let namespace = object.namespace.as_deref().unwrap_or_default();
        let name = object.name.as_deref().unwrap_or_default();

        let key = format!("{namespace}/{name}");
        Self {
            object: object.clone(),
            problem: Problem::new(id, (kind, &key), format!("{kind} {key}: {cause}"), remedy),
            times: String::new(),
        }
    }
}

/// Advises opening port 80 only if the hosts need it, because they may be private.
fn order_remedy(cause: Cause, request: &Request, wildcard_hosts: &Hosts) -> &'static str {
    if cause != Cause::Refused {
        return remedy(cause);
    }

    // The limit on failed validations outlasts a change of the challenge type.
    if request.dns_hosts == request.hosts {
        return "wait for the next attempt, which uses DNS-01";
    }

    let mut hosts = request.hosts.iter();
    if hosts.all(|host| wildcard_hosts.contains(host) || is_below_wildcard(host, wildcard_hosts)) {
        return "the default certificate of --acme-wildcard covers these hosts: remove the annotation \
                kubernetes.io/tls-acme, and an Ingress's secretName";
    }
    remedy(cause)
}

fn remedy(cause: Cause) -> &'static str {
    match cause {
        Cause::Foreign => "delete the Secret to let svcnet replace it",
        Cause::Unavailable => {
            "check --acme-server, and the server's access to it. A private CA needs --acme-ca-file"
        }
        Cause::RateLimited | Cause::HostRateLimited => {
            "wait, and use the CA's staging server for experiments"
        }
        Cause::Refused => {
            "check that each public host resolves to the ingress, and that the CA can reach its port 80; \
             private hosts need DNS-01, with --acme-wildcard or --acme-dns-domains"
        }
        Cause::Caa => {
            "add a CAA record that allows this CA (issuewild for wildcards), or set another --acme-server"
        }
        Cause::RejectedHost => "remove the host that the CA refuses, or set another --acme-server",
        Cause::Account => "check --acme-email and --acme-server, and follow the CA's instructions",
        Cause::ExternalAccount => {
            "store the CA's external account binding in the Secret kube-system/svcnet-acme-eab, with the \
             keys key-id and hmac-key"
        }
        Cause::Storage => "check the Secret's name, and the namespace's quotas and admission policies",
        Cause::ApiUnavailable => "check the API server and its admission webhooks",
        Cause::Interrupted | Cause::ReusedAuthorization => "wait for the next attempt",
        Cause::Duplicates => "restore the Secret, or change its hosts; and find out what keeps deleting it",
        Cause::TooManyOrders => "wait, or put several hosts into one Secret",
        Cause::DnsSettings => "see the finding AcmeDnsMisconfigured",
        Cause::DnsUnavailable => {
            "check the DNS provider, the server's access to it, and its address in the Secret \
             kube-system/svcnet-acme-dns"
        }
        Cause::DnsRateLimited => "wait, and check which other programs use the DNS provider's account",
        Cause::DnsRefused => {
            "check the credentials in the Secret kube-system/svcnet-acme-dns, and that they may edit the zone"
        }
        Cause::DnsPropagation => {
            "check that the zone is delegated to the DNS provider and that the server may send to port 53, \
             or set nameservers or propagation-timeout in the Secret kube-system/svcnet-acme-dns"
        }
        Cause::DnsValidation => {
            "check that the CA sees the DNS provider's zone, and that its DNSSEC is valid"
        }
        Cause::Other => "correct what the reason reports, or ask the CA's operator",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domains::hosts;

    #[test]
    fn the_remedy_for_http_01_follows_the_current_settings() {
        let wildcard = hosts(&["a.test", "*.a.test"]);
        for (all, by_dns, expected) in [
            (hosts(&["nas.a.test", "b.test"]), hosts(&[]), "port 80"),
            (
                hosts(&["nas.a.test", "a.test"]),
                hosts(&[]),
                "remove the annotation",
            ),
            (hosts(&["b.test"]), hosts(&["b.test"]), "wait"),
        ] {
            let request = Request {
                hosts: all,
                dns_hosts: by_dns,
                object_ref: ObjectReference::default(),
            };
            let remedy = order_remedy(Cause::Refused, &request, &wildcard);
            assert!(remedy.contains(expected), "{remedy}");
        }
    }
}
