//! Decides the next step for each node of a CSI volume. The messages are those of kube-controller-manager.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};

use super::desired::{Consumer, CsiVolume, NodeState, Requirement, Site};
use crate::kind::Key;
use crate::object::attachment::{Attachment, allows_detach};
use crate::operation::{AttachmentStep, Operation, Outcome, PodRef};
use crate::view::records::Record;

/// How long a node that is not ready has to unmount a volume (`ReconcilerMaxWaitForUnmountDuration`).
const UNMOUNT_TIMEOUT: SignedDuration = SignedDuration::from_mins(6);
/// How long an attacher may stay silent before the pods get a warning (`csiTimeout`).
const ATTACH_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);
/// When to plan again after a step. The watch of Nodes never reports a change that is undone before a relist.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// The maximum number of pods that an Event names.
const REPORTED_PODS_MAX: usize = 10;

/// Why a node cannot get a volume that is for one node at a time.
#[derive(Debug, Clone, Copy)]
enum Obstacle<'a> {
    OtherNode,
    Undecodable(&'a Key),
}

struct Planner<'a> {
    volume: &'a CsiVolume<'a>,
    record: &'a Record,
    now: Timestamp,
    /// The nodes to which the volume may be attached.
    holders: BTreeSet<&'a str>,
    /// The Events. They come first, because a failed step aborts the plan.
    outcome: Outcome,
    steps: Vec<Operation>,
}

pub(super) fn plan(volume: &CsiVolume<'_>, record: &Record, now: Timestamp) -> Outcome {
    let mut outcome = Outcome::default();
    if let Some(until) = record.paused_until {
        outcome.requeue_at(until);
        return outcome;
    }

    let mut holders = BTreeSet::new();
    for (node, site) in &volume.sites {
        let has_attachment = site.attachment.is_some() || site.has_foreign_attachment;
        if has_attachment || site.is_published || record.nodes.contains_key(node) {
            holders.insert(node.as_str());
        }
    }

    // Of the nodes that wait for a volume, the one with the oldest pod gets it.
    let mut sites: Vec<(&String, &Site<'_>)> = volume.sites.iter().collect();
    sites.sort_by_key(|(_, site)| {
        site.consumers
            .iter()
            .map(|consumer| consumer.pod.meta.created)
            .min()
    });

    let mut planner = Planner {
        volume,
        record,
        now,
        holders,
        outcome,
        steps: Vec::new(),
    };

    for (node, site) in sites {
        match site.attachment {
            Some(attachment) if attachment.meta.undecodable.is_some() => {}
            Some(attachment) => planner.plan_existing(node, site, attachment),
            None => planner.plan_missing(node, site),
        }
    }

    planner.outcome.operations.append(&mut planner.steps);
    planner.outcome
}

impl<'a> Planner<'a> {
    fn plan_missing(&mut self, node: &'a str, site: &Site<'_>) {
        let is_managed = matches!(site.node, NodeState::Present(volumes) if volumes.is_managed);
        if is_managed
            && self.volume.requirement == Requirement::Required
            && let Some(first) = site.consumers.first()
        {
            match self.obstacle(node) {
                Some(obstacle) => self.report_obstacle(node, site, obstacle),
                None => {
                    self.holders.insert(node);
                    let step = AttachmentStep::Create {
                        volume: first.volume.to_string(),
                        pods: pods(site),
                        is_exclusive: !self.volume.is_shareable,
                    };
                    return self.add_step(node, step);
                }
            }
        }

        if site.is_published || self.record.nodes.contains_key(node) {
            self.add_step(node, AttachmentStep::ConfirmDetached);
        }
    }

    fn plan_existing(&mut self, node: &str, site: &Site<'_>, attachment: &Attachment) {
        let is_deleted = attachment.meta.is_terminating;
        let is_attached = attachment.spec.is_attached && !is_deleted;
        if site.is_published && !is_attached {
            self.add_step(node, AttachmentStep::Unpublish);
        }

        if is_deleted {
            self.report_failure(site, "volume attachment is being deleted");
        } else if !site.may_be_needed() {
            self.plan_detach(node, site, attachment);
        } else if !is_attached {
            self.report_pending(site, attachment);
        } else if !site.is_published
            && matches!(site.node, NodeState::Present(_))
            && let Some(first) = site.consumers.first()
        {
            match self.obstacle(node) {
                Some(obstacle) => self.report_obstacle(node, site, obstacle),
                None => {
                    let volume = first.volume.to_string();
                    self.add_step(
                        node,
                        AttachmentStep::Publish {
                            volume,
                            pods: pods(site),
                        },
                    );
                }
            }
        }
    }

    fn plan_detach(&mut self, node: &str, site: &Site<'_>, attachment: &Attachment) {
        // Without a record, the attachment belongs to someone else.
        let Some(recorded) = self.record.nodes.get(node).copied() else {
            return;
        };
        if self.volume.has_unknown_users {
            return;
        }

        let deadline = after(recorded.unused_since.unwrap_or(self.now), UNMOUNT_TIMEOUT);
        let is_overdue = deadline <= self.now;
        let allows_missing_node = is_overdue || recorded.was_deleted_detachable;
        let is_allowed = match site.node {
            NodeState::Present(volumes) => allows_detach(volumes, self.volume.id, is_overdue),
            NodeState::Missing => allows_missing_node,
            NodeState::Undecodable => false,
        };

        if is_allowed {
            let step = AttachmentStep::Detach {
                uid: attachment.meta.uid.clone(),
                is_overdue,
                allows_missing_node,
            };
            self.add_step(node, step);
        } else if !is_overdue {
            self.outcome.requeue_at(deadline);
        }
    }

    fn obstacle(&self, node: &str) -> Option<Obstacle<'a>> {
        if self.volume.is_shareable {
            None
        } else if self.holders.iter().any(|holder| *holder != node) {
            Some(Obstacle::OtherNode)
        } else {
            self.volume.undecodable_attachment.map(Obstacle::Undecodable)
        }
    }

    fn add_step(&mut self, node: &str, step: AttachmentStep) {
        self.steps.push(Operation::Attachment {
            id: self.volume.id.clone(),
            node: node.to_string(),
            step,
        });
        self.outcome.requeue_at(after(self.now, RECHECK_INTERVAL));
    }

    /// Reports the attacher's error, or its silence.
    fn report_pending(&mut self, site: &Site<'_>, attachment: &Attachment) {
        if let Some(error) = &attachment.spec.attach_error {
            return self.report_failure(site, &error.message);
        }

        let deadline = after(attachment.meta.created, ATTACH_TIMEOUT);
        if deadline > self.now {
            return self.outcome.requeue_at(deadline);
        }

        let id = self.volume.id;
        let cause = format!(
            "timed out waiting for external-attacher of {} CSI driver to attach volume {}",
            id.driver, id.handle
        );

        self.report_failure(site, &cause);
        self.outcome.requeue_at(after(self.now, ATTACH_TIMEOUT));
    }

    fn report_failure(&mut self, site: &Site<'_>, cause: &str) {
        for consumer in &site.consumers {
            let message = format!(
                "AttachVolume.Attach failed for volume {:?} : {cause}",
                consumer.volume
            );
            self.warn(consumer, message);
        }
    }

    fn report_obstacle(&mut self, node: &str, site: &Site<'_>, obstacle: Obstacle<'_>) {
        if let Obstacle::Undecodable(key) = obstacle {
            let cause =
                format!("{key} cannot be decoded, and may attach it to another node. Correct or delete it");
            return self.report_failure(site, &cause);
        }

        let volume = self.volume;
        let mut is_attached_elsewhere = false;
        let mut users = Vec::new();
        for (other_node, other) in &volume.sites {
            if other_node != node && (other.attachment.is_some() || other.has_foreign_attachment) {
                is_attached_elsewhere = true;
                users.extend_from_slice(&other.consumers);
            }
        }

        // Otherwise, this plan creates the other attachment or confirms its deletion, and another plan
        // follows.
        if is_attached_elsewhere {
            for consumer in &site.consumers {
                let cause = multi_attach_cause(&consumer.pod.meta.key.namespace, &users);
                self.warn(
                    consumer,
                    format!("Multi-Attach error for volume {:?} {cause}", consumer.volume),
                );
            }
        }
    }

    fn warn(&mut self, consumer: &Consumer<'_>, message: String) {
        self.outcome.add(Operation::pod_warning(
            consumer.pod,
            "FailedAttachVolume",
            message,
        ));
    }
}

/// Names only the pods of one namespace, whose users may not see the others.
fn multi_attach_cause(namespace: &str, users: &[Consumer<'_>]) -> String {
    let mut names: Vec<&str> = users
        .iter()
        .filter(|user| user.pod.meta.key.namespace == namespace)
        .map(|user| user.pod.meta.key.name.as_str())
        .collect();
    let others = users.len() - names.len();
    names.truncate(REPORTED_PODS_MAX);

    let names = names.join(", ");
    match (names.is_empty(), others) {
        (true, 0) => {
            "Volume is already exclusively attached to one node and can't be attached to another".to_string()
        }
        (true, _) => format!("Volume is already used by {others} pod(s) in different namespaces"),
        (false, 0) => format!("Volume is already used by pod(s) {names}"),
        (false, _) => {
            format!("Volume is already used by pod(s) {names} and {others} pod(s) in different namespaces")
        }
    }
}

fn pods(site: &Site<'_>) -> Vec<PodRef> {
    site.consumers
        .iter()
        .map(|consumer| PodRef::of(consumer.pod))
        .collect()
}

fn after(start: Timestamp, duration: SignedDuration) -> Timestamp {
    start.saturating_add(duration).unwrap_or(Timestamp::MAX)
}
