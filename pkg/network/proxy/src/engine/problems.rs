//! What the proxy ignores or cannot serve.

use svcnet_netlink::nft::Family;
use svcnet_runtime::feature::{Problem, ProblemId};

use super::Engine;
use crate::scheduler::Scheduler;
use crate::view::Name;

/// The maximum number of ignored settings that are recorded for a Service.
const IGNORED_MAX: usize = 8;

impl Engine {
    /// All current problems. The cost is proportional to their number.
    pub(crate) fn problems(&self, node: &str) -> Vec<Problem> {
        let mut problems = Vec::new();
        // IPVS has no random scheduler, but nobody has chosen the default.
        if self.settings.scheduler != Scheduler::default()
            && let Some(why) = self.replaced_scheduler(self.settings.scheduler)
        {
            let cause = format!("{node}: {why}");
            let remedy = "change --scheduler, or the proxy mode";
            problems.push(Problem::new(
                ProblemId::SettingIgnored,
                ("Node", node),
                cause,
                remedy,
            ));
        }

        for (key, why) in self.backend.unserved() {
            if let Some(name) = self.owners.owners.get(&key) {
                let why = format!("{key} is not served: {why}");
                let remedy = "change the port, stop the program that uses it, or use the proxy mode nftables";
                problems.push(of_service(ProblemId::ObjectRefused, name, &why, remedy));
            }
        }

        for (key, names) in &self.owners.waiting {
            let Some(owner) = self.owners.owners.get(key) else {
                continue;
            };
            for name in names {
                let why = if name.split('/').next() == owner.split('/').next() {
                    format!("{key} belongs to the Service {owner}")
                } else {
                    format!("{key} belongs to a Service in another namespace")
                };
                let remedy = "change the address or the port of one of the Services";
                problems.push(of_service(ProblemId::ObjectRefused, name, &why, remedy));
            }
        }

        problems.sort_by_key(|problem| problem.cause.clone());
        problems.extend(self.ignored.values().flatten().cloned());
        problems
    }

    /// Whether [`Self::problems`] may change without a sync, because the backend retries by itself.
    pub(crate) fn has_unserved(&self) -> bool {
        !self.backend.unserved().is_empty()
    }

    /// Records the ignored settings of these Services. A backend knows what the kernel lacks only after it has
    /// programmed them.
    pub(super) fn record_ignored(&mut self, names: Vec<Name>) {
        for name in names {
            let problems = self.ignored_settings(&name);
            if problems.is_empty() {
                self.ignored.remove(&name);
            } else {
                self.ignored.insert(name, problems);
            }
        }
    }

    fn ignored_settings(&self, name: &str) -> Vec<Problem> {
        let Some(service) = self.view.service(name) else {
            return Vec::new();
        };

        let mut problems = Vec::new();
        let mut add = |why: &str, remedy: &str| {
            let problem = of_service(ProblemId::SettingIgnored, name, why, remedy);
            if problems.len() < IGNORED_MAX && !problems.contains(&problem) {
                problems.push(problem);
            }
        };

        if let Some(why) = service
            .scheduler
            .and_then(|requested| self.replaced_scheduler(requested))
        {
            add(&why, "choose another scheduler, or another proxy mode");
        }
        let scheduler = service.scheduler.unwrap_or(self.settings.scheduler);
        let has_affinity = service.affinity_seconds.is_some();
        for ip in &service.cluster_ips {
            if let Some(why) = self.backend.limitation(Family::of(*ip), scheduler, has_affinity) {
                add(why, "enable that in the node's kernel, or change the Service");
            }
        }

        for why in &service.warnings {
            add(why, "correct or remove the setting");
        }
        for ip in self.settings.refused_addresses(service) {
            let why =
                format!("{ip} in spec.externalIPs is not served, because it is outside the allowed ranges");
            add(&why, "start svcnet with an --external-ip-range that contains it");
        }
        problems
    }

    fn replaced_scheduler(&self, requested: Scheduler) -> Option<String> {
        let used = self.backend.nearest(requested);
        (used != requested).then(|| {
            format!(
                "the proxy mode {} lacks the scheduler {requested}, and uses {used}",
                self.mode()
            )
        })
    }
}

fn of_service(id: ProblemId, name: &str, why: &str, remedy: &str) -> Problem {
    Problem::new(id, ("Service", name), format!("{name}: {why}"), remedy)
}
