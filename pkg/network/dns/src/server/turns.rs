//! Schedules the transactions that allow resolved addresses. Each takes the kernel's nftables lock and
//! interrupts the dumps of other roles, so their rate is limited for each client and for the node.
//!
//! A lookup waits in the queue of its client first, so that a backlog delays other clients by one transaction
//! only.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

const CLIENT_TRANSACTIONS_PER_SECOND: u32 = 200;
const NODE_TRANSACTIONS_PER_SECOND: u32 = 1000;
/// An idle budget accumulates for this long.
const BURST: Duration = Duration::from_secs(2);
/// This many addresses count as a further transaction.
const ADDRESSES_PER_TRANSACTION: usize = 16;

pub(super) struct Turns {
    clients: svcnet_sync::Mutex<HashMap<IpAddr, Arc<Mutex<Budget>>>>,
    /// Locked during a transaction.
    node: Mutex<Budget>,
}

/// A token bucket.
pub(super) struct Budget {
    /// The time in which one token is added.
    interval: Duration,
    full_at: Instant,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            clients: svcnet_sync::Mutex::default(),
            node: Mutex::new(Budget::new(NODE_TRANSACTIONS_PER_SECOND)),
        }
    }

    /// The queue of a client. Creating one drops those of the addresses that are no longer clients.
    pub(super) fn queue_of(&self, client: IpAddr, is_client: impl Fn(IpAddr) -> bool) -> Arc<Mutex<Budget>> {
        let mut clients = self.clients.lock();
        if let Some(queue) = clients.get(&client) {
            return queue.clone();
        }

        clients.retain(|address, _| is_client(*address));
        let queue = Arc::new(Mutex::new(Budget::new(CLIENT_TRANSACTIONS_PER_SECOND)));
        clients.insert(client, queue.clone());
        queue
    }

    /// Waits until a client may run a transaction. No other one runs until the guard is dropped.
    pub(super) async fn wait(&self, client: &mut Budget, addresses: usize) -> MutexGuard<'_, Budget> {
        let tokens = u32::try_from(1 + addresses / ADDRESSES_PER_TRANSACTION).unwrap_or(u32::MAX);
        client.take(tokens).await;

        let mut node = self.node.lock().await;
        node.take(tokens).await;
        node
    }
}

impl Budget {
    fn new(per_second: u32) -> Self {
        Self {
            interval: Duration::from_secs(1) / per_second,
            full_at: Instant::now(),
        }
    }

    async fn take(&mut self, tokens: u32) {
        let now = Instant::now();
        self.full_at = self.full_at.max(now) + self.interval * tokens;

        if self.full_at > now + BURST {
            metrics::counter!("svcnet_policy_domain_delays_total").increment(1);
            sleep_until(self.full_at - BURST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// The clock of these tests is simulated.
    const PERIOD: Duration = Duration::from_secs(8);

    /// Starts a client that has a backlog for `PERIOD`, and returns its number of transactions.
    fn flood(turns: &Arc<Turns>, host: u8, addresses: usize) -> Arc<AtomicU32> {
        let count = Arc::new(AtomicU32::new(0));
        for _ in 0..10 {
            let turns = turns.clone();
            let count = count.clone();
            tokio::spawn(tokio::time::timeout(PERIOD, async move {
                loop {
                    transact(&turns, host, addresses).await;
                    count.fetch_add(1, Ordering::Relaxed);
                }
            }));
        }
        count
    }

    async fn transact(turns: &Turns, host: u8, addresses: usize) {
        let queue = turns.queue_of([10, 0, 0, host].into(), |_| true);
        let mut budget = queue.lock().await;
        drop(turns.wait(&mut budget, addresses).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_limited_and_delays_no_other_client() {
        let turns = Arc::new(Turns::new());
        let small = flood(&turns, 1, 1);
        let large = flood(&turns, 2, 9 * ADDRESSES_PER_TRANSACTION);
        tokio::time::sleep(PERIOD / 2).await;

        let before = small.load(Ordering::Relaxed);
        for _ in 0..100 {
            transact(&turns, 3, 1).await;
        }
        assert!(small.load(Ordering::Relaxed) <= before + 1);

        tokio::time::sleep(PERIOD).await;
        assert!((1990..=2000).contains(&small.load(Ordering::Relaxed)));
        assert!((190..=200).contains(&large.load(Ordering::Relaxed)));
    }

    #[tokio::test(start_paused = true)]
    async fn many_clients_share_the_budget_of_the_node() {
        let turns = Arc::new(Turns::new());
        let counts: Vec<_> = (0..20).map(|host| flood(&turns, host, 1)).collect();
        tokio::time::sleep(PERIOD * 2).await;

        let counts: Vec<u32> = counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        assert!(counts.iter().sum::<u32>() <= 10_000, "{counts:?}");
        assert!(counts.iter().all(|count| *count >= 390), "{counts:?}");
    }
}
