//! A resource that clients share fairly: bytes of memory, or slots.
//!
//! Waiting clients are served in the order of how much they hold, and then of how long they have held the
//! resource while others waited (start-time fair queueing). The requests of one client are served in order.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use svcnet_sync::Mutex;
use tokio::sync::oneshot;

/// A client may hold a third of what remains free (the dynamic threshold of Choudhury and Hahne). One client
/// therefore gets a quarter of a pool's base, and a new client gets a share even if many clients are at
/// their limit.
const FREE_TO_ALLOCATED_RATIO: usize = 3;
/// Amounts up to this many bytes are counted separately, so that a client's large requests do not hold up its
/// small ones.
const SMALL_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Clone, Copy)]
pub(super) enum Capacity {
    /// One client may hold about half of `extra`. Once that is used up, the pool behaves like one without it.
    Bytes { base: usize, extra: usize },
    /// One client may hold all of them.
    Slots(usize),
}

/// Clones refer to the same pool.
#[derive(Debug, Clone)]
pub(super) struct Pool {
    capacity: Capacity,
    state: Arc<Mutex<State>>,
}

/// A part of a pool, until it is dropped.
#[derive(Debug)]
pub struct Share {
    pool: Pool,
    holder: Holder,
    amount: usize,
    since: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Holder {
    client: Arc<str>,
    is_small: bool,
}

#[derive(Debug, Default)]
struct State {
    used: usize,
    /// The number of queued waiters. A cancelled waiter counts until it reaches the front of its holder's
    /// queue.
    waiters: usize,
    /// The virtual time of fair queueing: the `service` of the holder that was served last.
    clock: Duration,
    holders: HashMap<Holder, Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    allocated: usize,
    /// The sum of the lifetimes of the shares for which others had to wait.
    service: Duration,
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    amount: usize,
    grant: oneshot::Sender<Share>,
}

/// A waiter's entry in the queue. Dropping it before it is served may unblock the waiters behind it.
struct QueueEntry<'a> {
    pool: &'a Pool,
    granted: oneshot::Receiver<Share>,
    is_served: bool,
}

impl Capacity {
    pub(super) fn bytes(base: usize) -> Self {
        Self::Bytes { base, extra: 0 }
    }

    fn admits(self, used: usize, allocated: usize, amount: usize) -> bool {
        let used = used.saturating_add(amount);
        match self {
            Self::Slots(slots) => used <= slots,
            Self::Bytes { base, extra } => {
                let free = base.saturating_add(extra).saturating_sub(used);
                let threshold = free.min(base) / FREE_TO_ALLOCATED_RATIO + free.saturating_sub(base);
                allocated.saturating_add(amount) <= threshold
            }
        }
    }
}

impl Holder {
    fn new(client: &Arc<str>, amount: usize) -> Self {
        Self {
            client: client.clone(),
            is_small: amount <= SMALL_BYTES_MAX,
        }
    }
}

impl State {
    fn allocated(&self, holder: &Holder) -> usize {
        self.holders.get(holder).map_or(0, |usage| usage.allocated)
    }
}

impl Usage {
    fn is_active(&self) -> bool {
        self.allocated > 0 || !self.waiters.is_empty()
    }
}

impl Pool {
    pub(super) fn new(capacity: Capacity) -> Self {
        Self {
            capacity,
            state: Arc::default(),
        }
    }

    /// The most that one client can get.
    pub(super) fn amount_max(&self) -> usize {
        match self.capacity {
            // The amount that equals the threshold, if it leaves less or more than the base free.
            Capacity::Bytes { base, extra } => usize::max(
                base.saturating_add(extra) / (FREE_TO_ALLOCATED_RATIO + 1),
                usize::midpoint(base / FREE_TO_ALLOCATED_RATIO, extra),
            ),
            Capacity::Slots(slots) => slots,
        }
    }

    /// Takes a share if that is possible without waiting.
    pub(super) fn try_acquire(&self, client: &Arc<str>, amount: usize) -> Option<Share> {
        let holder = Holder::new(client, amount);
        let mut state = self.state.lock();
        if !self.has_capacity(&state, &holder, amount) {
            return None;
        }

        Some(self.grant(&mut state, holder, amount))
    }

    /// Like [`Self::try_acquire`], for a request that has a share already. The client's queue is waiting for
    /// that request to finish, so it passes the queue, and only half of what the client holds counts.
    pub(super) fn try_grow(&self, client: &Arc<str>, amount: usize) -> Option<Share> {
        let holder = Holder::new(client, amount);
        let mut state = self.state.lock();
        if !self
            .capacity
            .admits(state.used, state.allocated(&holder) / 2, amount)
        {
            return None;
        }

        Some(self.grant(&mut state, holder, amount))
    }

    /// Whether an amount will fit once the client's earlier requests have finished.
    pub(super) fn fits_in_turn(&self, client: &Arc<str>, amount: usize) -> bool {
        let state = self.state.lock();
        let own = state.allocated(&Holder::new(client, amount));
        self.capacity.admits(state.used - own, 0, amount)
    }

    /// Waits for a share. Never returns for more than [`Self::amount_max`].
    pub(super) async fn acquire(&self, client: &Arc<str>, amount: usize) -> Share {
        if amount > self.amount_max() {
            return std::future::pending().await;
        }

        let holder = Holder::new(client, amount);
        let (grant, granted) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if self.has_capacity(&state, &holder, amount) {
                return self.grant(&mut state, holder, amount);
            }

            state.waiters += 1;
            let clock = state.clock;
            let usage = state.holders.entry(holder).or_default();
            usage.service = usage.service.max(clock);
            usage.waiters.push_back(Waiter { amount, grant });
        }

        let mut entry = QueueEntry {
            pool: self,
            granted,
            is_served: false,
        };
        let Ok(share) = (&mut entry.granted).await else {
            unreachable!("invariant: a waiter is removed only with its share, or after it has given up");
        };
        entry.is_served = true;
        share
    }

    /// Counts memory that is already allocated. If that exceeds the client's limit, its next requests wait.
    pub(super) fn charge(&self, client: &Arc<str>, amount: usize) -> Share {
        // Charging more than the client's limit would delay all other clients.
        let amount = amount.min(self.amount_max());
        self.grant(&mut self.state.lock(), Holder::new(client, amount), amount)
    }

    fn has_capacity(&self, state: &State, holder: &Holder, amount: usize) -> bool {
        let Some(usage) = state.holders.get(holder) else {
            return self.capacity.admits(state.used, 0, amount);
        };
        usage.waiters.is_empty() && self.capacity.admits(state.used, usage.allocated, amount)
    }

    fn grant(&self, state: &mut State, holder: Holder, amount: usize) -> Share {
        state.used += amount;
        state.holders.entry(holder.clone()).or_default().allocated += amount;
        Share {
            pool: self.clone(),
            holder,
            amount,
            since: Instant::now(),
        }
    }

    fn release(&self, share: &Share) {
        let mut state = self.state.lock();
        state.used -= share.amount;
        let is_contended = state.waiters > 0;
        if let Some(usage) = state.holders.get_mut(&share.holder) {
            usage.allocated -= share.amount;
            if is_contended {
                usage.service += share.since.elapsed();
            } else if !usage.is_active() {
                state.holders.remove(&share.holder);
            }
        }

        if is_contended {
            self.serve_waiters(state);
        }
    }

    /// Grants shares to the waiters that now fit.
    fn serve_waiters(&self, mut state: MutexGuard<'_, State>) {
        let mut granted = Vec::new();
        while let Some((holder, waiter)) = self.next_waiter(&mut state) {
            let share = self.grant(&mut state, holder, waiter.amount);
            granted.push((waiter, share));
        }

        // A client that sends one request at a time keeps its service between them, while others wait.
        let clock = state.clock;
        let is_contended = state.waiters > 0;
        state
            .holders
            .retain(|_, usage| usage.is_active() || (is_contended && usage.service > clock));

        // Unlock first: sending to a cancelled waiter drops the share, which locks the state again.
        drop(state);
        for (waiter, share) in granted {
            _ = waiter.grant.send(share);
        }
    }

    fn next_waiter(&self, state: &mut State) -> Option<(Holder, Waiter)> {
        let mut next: Option<(&Holder, &mut Usage)> = None;
        for (holder, usage) in &mut state.holders {
            while usage
                .waiters
                .front()
                .is_some_and(|waiter| waiter.grant.is_closed())
            {
                usage.waiters.pop_front();
                state.waiters -= 1;
            }

            let Some(waiter) = usage.waiters.front() else {
                continue;
            };
            if !self.capacity.admits(state.used, usage.allocated, waiter.amount) {
                continue;
            }

            let rank = (usage.allocated, usage.service);
            if next
                .as_ref()
                .is_none_or(|(_, best)| rank < (best.allocated, best.service))
            {
                next = Some((holder, usage));
            }
        }

        let (holder, usage) = next?;
        let waiter = usage.waiters.pop_front()?;
        state.waiters -= 1;
        state.clock = state.clock.max(usage.service);
        Some((holder.clone(), waiter))
    }
}

impl Share {
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns all but `amount` to the pool.
    pub fn truncate(&mut self, amount: usize) {
        if amount < self.amount {
            let kept = self
                .pool
                .grant(&mut self.pool.state.lock(), self.holder.clone(), amount);
            *self = kept;
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.pool.release(self);
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        if !self.is_served {
            self.granted.close();
            self.pool.serve_waiters(self.pool.state.lock());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::BoxFuture;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const MIB: usize = 1 << 20;

    fn acquire(pool: &Pool, client: &str, amount: usize) -> BoxFuture<'static, Share> {
        let pool = pool.clone();
        let client = Arc::from(client);
        async move { pool.acquire(&client, amount).await }.boxed()
    }

    /// A request that has been polled once, and so is in the queue.
    fn enqueue(pool: &Pool, client: &str, amount: usize) -> BoxFuture<'static, Share> {
        let mut request = acquire(pool, client, amount);
        assert!((&mut request).now_or_never().is_none());
        request
    }

    fn fill(pool: &Pool, client: &str) -> Vec<Share> {
        std::iter::from_fn(|| pool.try_acquire(&client.into(), MIB / 2)).collect()
    }

    #[test]
    fn a_client_gets_a_quarter_and_others_still_find_room() {
        let pool = Pool::new(Capacity::bytes(32 * MIB));
        let first = fill(&pool, "first");
        assert_eq!(pool.state.lock().used, 8 * MIB);
        assert!(
            pool.try_acquire(&"first".into(), 1024).is_some(),
            "small requests pass"
        );

        let others: Vec<_> = (0..100).map(|index| fill(&pool, &index.to_string())).collect();
        assert!(pool.state.lock().used < 32 * MIB);
        assert!(pool.try_acquire(&"newcomer".into(), 64 << 10).is_some());

        drop(first);
        drop(others);
        assert_eq!(pool.state.lock().used, 0);
    }

    #[test]
    fn a_backlog_does_not_delay_another_client() {
        let pool = Pool::new(Capacity::Slots(1));
        let running = pool.try_acquire(&"busy".into(), 1).unwrap();
        let mut backlog: Vec<_> = (0..10).map(|_| enqueue(&pool, "busy", 1)).collect();
        let other = enqueue(&pool, "other", 1);

        std::thread::sleep(Duration::from_millis(1));
        drop(running);
        let served = other.now_or_never().unwrap();
        assert!((&mut backlog[0]).now_or_never().is_none());

        drop(served);
        for request in backlog {
            assert!(request.now_or_never().is_some(), "in order");
        }
    }

    #[test]
    fn clients_that_come_and_go_do_not_starve_a_backlog() {
        let pool = Pool::new(Capacity::Slots(1));
        let running = pool.try_acquire(&"busy".into(), 1).unwrap();
        let mut backlog = enqueue(&pool, "busy", 1);
        let mut next = enqueue(&pool, "a", 1);
        std::thread::sleep(Duration::from_millis(2));
        drop(running);

        for client in ["b", "a"].into_iter().cycle().take(10_000) {
            if (&mut backlog).now_or_never().is_some() {
                return;
            }
            let running = next.now_or_never().unwrap();
            next = enqueue(&pool, client, 1);
            std::thread::sleep(Duration::from_millis(1));
            drop(running);
        }

        panic!("the backlog was never served");
    }

    #[test]
    fn a_debt_delays_its_client_until_it_is_paid() {
        let pool = Pool::new(Capacity::bytes(32 * MIB));
        let charge = pool.charge(&"a".into(), 9 * MIB);
        let request = enqueue(&pool, "a", MIB);
        assert!(pool.try_acquire(&"b".into(), MIB).is_some());

        drop(charge);
        assert!(request.now_or_never().is_some());
    }

    #[test]
    fn a_request_that_gives_up_lets_the_next_one_pass() {
        let pool = Pool::new(Capacity::bytes(32 * MIB));
        let _share = pool.try_acquire(&"a".into(), 4 * MIB).unwrap();
        let first = enqueue(&pool, "a", 6 * MIB);
        let second = enqueue(&pool, "a", MIB);

        drop(first);
        assert!(second.now_or_never().is_some());
    }

    /// `Finish` and `Abandon` count as `Request` if there is nothing to finish or abandon.
    #[derive(Debug, Clone, Copy)]
    enum Action {
        Request,
        Finish,
        Abandon,
    }

    #[derive(Debug)]
    struct Step {
        action: Action,
        client: u8,
        amount: usize,
        /// Selects the share to finish, or the request to abandon.
        index: Index,
    }

    fn step() -> impl Strategy<Value = Step> {
        let action = prop_oneof![
            2 => Just(Action::Request),
            1 => Just(Action::Finish),
            1 => Just(Action::Abandon),
        ];
        let amount = prop_oneof![1..=8 * MIB, 1..=MIB / 8];

        (action, 0..5_u8, amount, any::<Index>()).prop_map(|(action, client, amount, index)| Step {
            action,
            client,
            amount,
            index,
        })
    }

    proptest! {
        #[test]
        fn an_empty_pool_admits_exactly_its_maximum(base in MIB..64 * MIB, extra in 0..64 * MIB) {
            let pool = Pool::new(Capacity::Bytes { base, extra });
            prop_assert!(pool.try_acquire(&"a".into(), pool.amount_max()).is_some());
            prop_assert!(pool.try_acquire(&"a".into(), pool.amount_max() + 1).is_none());
        }

        /// Requests are made, abandoned and finished in any order.
        #[test]
        fn the_capacity_holds_and_every_waiter_is_served(
            steps in prop::collection::vec(step(), 0..200),
            extra in prop_oneof![Just(0), 0..64 * MIB],
        ) {
            let pool = Pool::new(Capacity::Bytes { base: 32 * MIB, extra });
            let mut shares = Vec::new();
            let mut requests: Vec<BoxFuture<'static, Share>> = Vec::new();

            for Step { action, client, amount, index } in steps {
                match action {
                    Action::Finish if !shares.is_empty() => {
                        drop(shares.remove(index.index(shares.len())));
                    }
                    Action::Abandon if !requests.is_empty() => {
                        drop(requests.remove(index.index(requests.len())));
                    }
                    _ => requests.push(acquire(&pool, &client.to_string(), amount)),
                }

                requests.retain_mut(|request| match request.now_or_never() {
                    Some(share) => {
                        shares.push(share);
                        false
                    }
                    None => true,
                });

                prop_assert!(pool.state.lock().used <= 32 * MIB + extra);
            }

            shares.clear();
            while !requests.is_empty() {
                let before = requests.len();
                requests.retain_mut(|request| request.now_or_never().is_none());
                prop_assert!(requests.len() < before);
            }

            let state = pool.state.lock();
            prop_assert_eq!(state.used, 0);
            prop_assert_eq!(state.waiters, 0);
            prop_assert!(state.holders.is_empty());
        }
    }
}
