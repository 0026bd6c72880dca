//! The thread that maintains the cache. It has no timer while the cache is empty.

use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use svcnet_netlink::changes::{ChangeListener, Notification, Topic};
use svcnet_netlink::monitor::{ChangeKind, Event, Group};
use svcnet_sync::Mutex;
use tokio::sync::Notify;

use crate::Config;
use crate::cache::Cache;
use crate::programs::Observations;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two batches of renewals. It bounds the CPU time of a full cache.
const RENEWAL_PAUSE: Duration = Duration::from_millis(100);
/// Packets that pass conntrack just before a flow takes over leave state there, which a renewal resets.
const FIRST_RENEWAL: Duration = Duration::from_millis(100);
/// Well below conntrack's shortened TCP timeouts, which are five minutes by default.
const RESTORE_INTERVAL: Duration = Duration::from_secs(60);
/// The number of observations per batch, and the pause after it. They bound the CPU time that a pod with many
/// busy connections can cause.
const BATCH_MAX: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(25);
/// Changes to links and routes come in bursts.
const RELOCATION_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The cache, while the fast path is running.
#[derive(Clone, Default)]
pub(crate) struct SharedCache(Arc<Mutex<Option<Cache>>>);

pub(crate) struct Worker {
    cache: SharedCache,
    observations: Observations,
    changes: ChangeListener,
    timers: Timers,
}

#[derive(Default)]
struct Timers {
    renew: Option<Instant>,
    refresh_locations: Option<Instant>,
    restore: Option<Instant>,
    /// The end of the pause after a batch.
    admit: Option<Instant>,
}

impl SharedCache {
    /// Blocks during a renewal.
    pub(crate) fn with<T>(&self, access: impl FnOnce(&mut Cache) -> T) -> Option<T> {
        self.0.lock().as_mut().map(access)
    }

    fn set(&self, cache: Option<Cache>) {
        *self.0.lock() = cache;
    }
}

impl Worker {
    pub(crate) fn open(config: &Config, shared: SharedCache, retest: Arc<Notify>) -> Result<Self> {
        let groups = [Group::Link, Group::Address, Group::Route, Group::Neighbour].map(Topic::Of);
        let changes = ChangeListener::open(&[&groups[..], &[Topic::Rules, Topic::TrafficControl]].concat())?;
        let (cache, observations) = Cache::open(config, retest)?;
        shared.set(Some(cache));
        Ok(Self {
            cache: shared,
            observations,
            changes,
            timers: Timers::default(),
        })
    }

    /// Runs until the other end of `stop` is closed. Calls `report` whenever a failure begins or ends.
    pub(crate) fn run(mut self, stop: &UnixStream, report: impl Fn(Option<String>)) -> Result<()> {
        let shared = self.cache.clone();
        let mut has_failed = false;

        while self.wait(stop)? {
            let now = Instant::now();
            let result = shared.with(|cache| {
                let result = self.step(cache, now);
                if result.is_err() {
                    // The links and routes that the flows depend on are now unknown.
                    cache.remove_where(|_| true);
                    self.timers.refresh_locations = Some(now + RETRY_DELAY);
                    self.timers.admit = Some(now + RETRY_DELAY);
                }
                metrics::gauge!("svcnet_fast_path_flows").set(cache.flows().len() as f64);
                result
            });

            match result.unwrap_or(Ok(())) {
                Err(error) if !has_failed => {
                    has_failed = true;
                    report(Some(format!("{error:#}")));
                }
                Ok(()) if has_failed && self.timers.refresh_locations.is_none() => {
                    has_failed = false;
                    report(None);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Waits for work. Returns false to stop.
    fn wait(&self, stop: &UnixStream) -> Result<bool> {
        let Timers {
            renew,
            refresh_locations,
            restore,
            admit,
        } = self.timers;
        let next = [renew, refresh_locations, restore, admit]
            .into_iter()
            .flatten()
            .min();
        let timeout = match next {
            Some(next) => {
                // `poll` rounds down to milliseconds.
                let remaining = next.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                PollTimeout::try_from(remaining)?
            }
            None => PollTimeout::NONE,
        };

        let mut descriptors = [stop.as_fd(), self.changes.as_fd(), self.observations.as_fd()]
            .map(|descriptor| PollFd::new(descriptor, PollFlags::POLLIN));
        // Observations are not polled during the pause after a batch.
        let count = if admit.is_some() { 2 } else { 3 };
        match poll(&mut descriptors[..count], timeout) {
            Ok(_) | Err(Errno::EINTR) => Ok(descriptors[0].any() != Some(true)),
            Err(error) => Err(error.into()),
        }
    }

    fn step(&mut self, cache: &mut Cache, now: Instant) -> Result<()> {
        let timers = &mut self.timers;
        let mut has_changed = false;
        for notification in self.changes.drain()? {
            has_changed |= affects_flows(cache, &notification);
        }

        if has_changed {
            cache.epoch().advance();
            timers.refresh_locations.get_or_insert(now + RELOCATION_DELAY);
        }
        if take_if_due(&mut timers.refresh_locations, now) {
            cache.refresh_locations()?;
        }

        if timers.admit.is_some_and(|at| at <= now) {
            timers.admit = None;
        }
        if timers.admit.is_none() {
            let batch: Vec<_> = self.observations.by_ref().take(BATCH_MAX).collect();
            if !batch.is_empty() {
                timers.admit = Some(now + BATCH_PAUSE);
            }
            let added = cache.admit(&batch)?;
            if added > 0 && timers.renew.is_none() {
                timers.renew = Some(now + FIRST_RENEWAL);
            }
        }

        if take_if_due(&mut timers.renew, now) {
            cache.renew()?;
            if cache.has_unrenewed_flows() {
                timers.renew = Some(now + RENEWAL_PAUSE);
            } else if cache.flows().len() > 0 {
                timers.renew = Some(now + RENEWAL_INTERVAL);
            }
        }

        if take_if_due(&mut timers.restore, now) {
            cache.restore_timeouts()?;
        }
        if cache.has_evicted_connections() {
            timers.restore.get_or_insert(now + RESTORE_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.cache.set(None);
    }
}

/// Clears a timer that has expired, and returns whether it had.
fn take_if_due(timer: &mut Option<Instant>, now: Instant) -> bool {
    timer.take_if(|at| *at <= now).is_some()
}

fn affects_flows(cache: &mut Cache, notification: &Notification) -> bool {
    match notification {
        Notification::Event(Event::Neighbour(_, link, address, _)) => {
            cache.has_outdated_neighbour(*link, *address)
        }
        Notification::Event(Event::Link(ChangeKind::Deleted, link)) => {
            cache.detach_from_link(link.index);
            true
        }
        _ => true,
    }
}
