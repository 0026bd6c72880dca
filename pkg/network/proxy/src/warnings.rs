//! Warnings about Services, logged when they appear and not at every change of the Service.

use std::collections::HashMap;

use svcnet_runtime::ops::shrink::Shrink as _;

use crate::scheduler::Scheduler;
use crate::view::Name;

#[derive(Debug, Default)]
pub(crate) struct Warnings {
    by_service: HashMap<Name, Vec<String>>,
    /// The default scheduler and its substitute, if that was logged.
    scheduler: Option<(Scheduler, Scheduler)>,
}

impl Warnings {
    /// Logs new warnings about a Service, and those that no longer apply.
    pub(crate) fn update(&mut self, name: &Name, warnings: Vec<String>) {
        let before = self.by_service.remove(name).unwrap_or_default();
        for warning in warnings.iter().filter(|warning| !before.contains(warning)) {
            tracing::warn!(
                object.kind = "Service",
                object.name = %name,
                reason = warning,
                "part of a Service is ignored"
            );
        }
        for resolved in before.iter().filter(|warning| !warnings.contains(warning)) {
            tracing::info!(object.kind = "Service", object.name = %name, reason = resolved, "resolved");
        }

        if !warnings.is_empty() {
            self.by_service.insert(name.clone(), warnings);
        }
    }

    /// Removes the warnings of a deleted Service.
    pub(crate) fn remove(&mut self, name: &Name) {
        self.by_service.remove(name);
        self.by_service.shrink_if_sparse();
    }

    /// Logs if the default scheduler is replaced by another one.
    pub(crate) fn report_default_scheduler(&mut self, requested: Scheduler, used: Scheduler) {
        if requested == used {
            self.scheduler = None;
            return;
        }

        if self.scheduler != Some((requested, used)) {
            tracing::warn!(scheduler = %requested, %used, "this proxy mode does not support the scheduler: \
                using the closest one (--scheduler)");
        }
        self.scheduler = Some((requested, used));
    }
}
