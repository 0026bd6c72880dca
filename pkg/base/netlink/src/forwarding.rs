//! Notifies caches of forwarding decisions when this process has changed rules, connections, routes or links.
//!
//! The kernel's notifications arrive later, so a role would report a change as applied while a cache still
//! bypasses it.

use std::sync::Weak;

use svcnet_sync::RwLock;

static SUBSCRIBERS: RwLock<Vec<Weak<dyn Subscriber>>> = RwLock::new(Vec::new());

pub trait Subscriber: Send + Sync {
    /// Called after a change, before its request returns. It must be fast, and must not use netlink.
    fn changed(&self);
}

/// Subscribes to the changes in all network namespaces, until the subscriber is dropped.
pub fn subscribe(subscriber: Weak<dyn Subscriber>) {
    let mut subscribers = SUBSCRIBERS.write();
    subscribers.retain(|subscriber| subscriber.strong_count() > 0);
    subscribers.push(subscriber);
}

pub(crate) fn notify() {
    let subscribers = SUBSCRIBERS.read();
    for subscriber in subscribers.iter().filter_map(Weak::upgrade) {
        subscriber.changed();
    }
}
