//! Limits resources per client, so that a single client cannot use up all of them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use svcnet_sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A client may always hold this many permits, even if fewer are free.
const CLIENT_MIN: usize = 16;

/// A fixed number of permits. Cheap to clone.
///
/// A client gets another permit as long as it holds fewer than are free. So a single greedy client gets half
/// of them, and each of N greedy clients 1/(N + 1), which always leaves one for a new client.
#[derive(Debug, Clone)]
pub struct ClientQuota {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    semaphore: Arc<Semaphore>,
    total: usize,
    permit_counts: Mutex<HashMap<IpAddr, usize>>,
}

/// A permit, released on drop.
#[derive(Debug)]
pub struct Permit {
    quota: ClientQuota,
    client: IpAddr,
    _permit: OwnedSemaphorePermit,
}

impl ClientQuota {
    pub fn new(total: usize) -> Self {
        let inner = Arc::new(Inner {
            semaphore: Arc::new(Semaphore::new(total)),
            total,
            permit_counts: Mutex::default(),
        });
        Self { inner }
    }

    /// Acquires a permit; `None` if the client has used its share, or if all permits are taken.
    pub fn take(&self, client: IpAddr) -> Option<Permit> {
        let mut permit_counts = self.inner.permit_counts.lock();
        let count = permit_counts.get(&client).copied().unwrap_or_default();
        if count >= CLIENT_MIN.max(self.inner.semaphore.available_permits()) {
            return None;
        }

        let permit = self.inner.semaphore.clone().try_acquire_owned().ok()?;
        permit_counts.insert(client, count + 1);

        Some(Permit {
            quota: self.clone(),
            client,
            _permit: permit,
        })
    }

    pub async fn wait_until_idle(&self) {
        let all = u32::try_from(self.inner.total).unwrap_or(u32::MAX);
        // Fails only for a closed semaphore, and this one is never closed.
        _ = self.inner.semaphore.acquire_many(all).await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut permit_counts = self.quota.inner.permit_counts.lock();
        if let Some(count) = permit_counts.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                permit_counts.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u8) -> IpAddr {
        [10, 244, 1, number].into()
    }

    fn take_all(quota: &ClientQuota, number: u8) -> Vec<Permit> {
        std::iter::from_fn(|| quota.take(client(number))).collect()
    }

    #[tokio::test]
    async fn one_client_cannot_take_all_seats() {
        let quota = ClientQuota::new(1000);

        let first = take_all(&quota, 1);
        let second = take_all(&quota, 2);
        let third = take_all(&quota, 3);

        assert_eq!(first.len(), 500);
        assert_eq!(second.len(), 250);
        assert_eq!(third.len(), 125);
        assert!(quota.take(client(4)).is_some());

        drop(first);
        assert!(take_all(&quota, 2).len() > 50, "freed permits are shared again");

        drop((second, third));
        quota.wait_until_idle().await;
        assert!(quota.inner.permit_counts.lock().is_empty());
    }

    #[test]
    fn few_seats_go_to_the_first_client() {
        let quota = ClientQuota::new(3);

        let all = take_all(&quota, 1);

        assert_eq!(all.len(), 3);
        assert!(quota.take(client(2)).is_none());
    }
}
