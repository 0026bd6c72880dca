//! Plans and writes the statuses and Events of the objects in the backlog.

use svcnet_model::types::ObjectKey;

use super::{DeferredError, Publisher};
use crate::gateway;
use crate::gateway::retry_support::RetrySupport;
use crate::gateway::status::{Addresses, Planner, Write};
use crate::status::backlog::SharedInputs;
use crate::status::entrances;
use crate::status::plan::{Operation, config_map, config_messages, plan};
use crate::view::gateway::{GATEWAYS, LISTENER_SETS, TLS_POLICIES};
use crate::view::selection::Selection;
use crate::watch::referenced_objects::ObjectName;

impl Publisher {
    /// Writes the statuses and Events of Ingresses and of the Gateway API.
    pub(super) async fn write_statuses(
        &mut self,
        addresses: &[String],
        deferred: &mut DeferredError,
    ) -> Result<(), kube::Error> {
        if !self.watches.view.gateway.classes.is_empty()
            && let Some(support) = &mut self.retry_support
        {
            support.refresh(&self.client).await;
        }

        // A Secret or ConfigMap that has not been loaded yet would be reported as missing.
        let defers_events = self.watches.referenced.unknown().next().is_some();
        let defers_conditions = self.has_unknown_gateway_reference();
        if !defers_events {
            self.backlog.resume_ingresses();
        }
        if !defers_conditions {
            self.backlog.resume_policies();
        }

        let (operations, mut writes) = self.plan_backlog(addresses, defers_events);
        self.backlog.skip_repeated(&mut writes);
        let (patches, events): (Vec<_>, Vec<_>) = operations
            .into_iter()
            .partition(|operation| matches!(operation, Operation::SetAddresses { .. }));
        for write in writes.extract_if(.., |write| {
            defers_conditions && [GATEWAYS, LISTENER_SETS, TLS_POLICIES].contains(&write.resource)
        }) {
            self.backlog.defer(Selection::of_write(&write));
        }

        // An object stays due until its write has succeeded.
        for object in patches
            .iter()
            .map(Selection::of_operation)
            .chain(writes.iter().map(Selection::of_write))
        {
            self.backlog.keep(object);
        }

        // Events are only queued, which cannot fail.
        for event in events {
            self.apply(event).await?;
        }
        for patch in patches {
            let object = Selection::of_operation(&patch);
            let result = self.apply(patch).await;
            deferred.defer(result.map(|()| self.backlog.mark_written(object)))?;
        }
        for status in writes {
            tracing::debug!(%status, "writing");
            let result = gateway::publisher::write(&self.client, &status).await;
            deferred.defer(result.map(|()| self.backlog.mark_status_written(status)))?;
        }
        Ok(())
    }

    fn has_unknown_gateway_reference(&self) -> bool {
        let view = &self.watches.view.gateway;
        self.watches.referenced.unknown().any(|name| match name {
            ObjectName::Secret(key) => view.secrets_needed().any(|needed| needed == *key),
            ObjectName::ConfigMap(key) => view.config_maps_needed().any(|needed| needed == *key),
        })
    }

    /// Takes the backlog, and plans the writes to Ingresses and to objects of the Gateway API.
    fn plan_backlog(&mut self, shared: &[String], defers_events: bool) -> (Vec<Operation>, Vec<Write>) {
        let view = &self.watches.view;
        let desired = &self.desired;
        let refused = &self.writer_handle.rejections.borrow();
        let nodes = &self.nodes.nodes();
        let addresses = Addresses {
            shared,
            nodes,
            refused,
        };
        let planner = Planner::new(
            view,
            &desired.routes,
            &desired.order,
            desired.services.has_load_balancer(),
            addresses,
        );

        let obstacles = entrances::obstacles(view, &self.watches.entrances, refused);
        let inputs = SharedInputs {
            addresses: shared.to_vec(),
            entrance_addresses: view
                .entrances()
                .map(|name| view.entrance_addresses(name).to_vec())
                .collect(),
            entrance_obstacles: obstacles.clone(),
            shared_listeners: planner.shared_listeners(),
        };
        let objects = self.backlog.take(view, inputs);

        let mut operations = plan(view, &objects, &desired.problems, shared, &self.reported);
        for event in operations.extract_if(.., |operation| {
            defers_events && !matches!(operation, Operation::SetAddresses { .. })
        }) {
            self.backlog.defer(Selection::of_operation(&event));
        }
        operations.extend(
            self.entrance_addresses
                .plan(view, &self.watches.entrances, &objects),
        );
        operations.extend(entrances::plan_events(view, &objects, &obstacles, &self.reported));

        let has_retry = self.retry_support.as_ref().map_or(Some(true), RetrySupport::get);
        (
            operations,
            planner.plan(&objects, has_retry, &gateway::publisher::now()),
        )
    }

    /// Forgets the Events of deleted Ingresses, and those of options that have been corrected.
    pub(super) fn prune_reported(&mut self, affected: &Selection) {
        let view = &self.watches.view;
        let config_map = config_map();
        let current = config_messages(view);
        let is_current = |key: &ObjectKey, text: &str| {
            *key == config_map && current.iter().any(|message| message.text == text)
        };

        let keys = affected.ingresses.iter().chain([&config_map]);
        let outdated: Vec<_> = keys
            .filter(|key| view.ingresses.get(key).is_none())
            .flat_map(|key| {
                self.reported
                    .range((key.clone(), String::new())..)
                    .take_while(move |(other, _)| other == key)
            })
            .filter(|(key, text)| !is_current(key, text))
            .cloned()
            .collect();
        for event in outdated {
            self.reported.remove(&event);
        }
    }
}
