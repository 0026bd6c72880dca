//! The servers that share a datastore. Each announces its address in a record that expires when the server
//! stops (kube-apiserver's `masterleases`). Together they are the endpoints of the Service `kubernetes`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use svcnet_store::{Store, Watcher};
use svcnet_sync::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::records::{self, Records};

pub(crate) const COLLECTION: &str = "masterleases.svcnet.io";
/// The field of a record that is set if the server signs the heartbeats of `--api-address`.
const SIGNS_HEARTBEATS: &str = "signsHeartbeats";
/// The field of a record that is set if the server fetches new encryption keys while it runs.
const FOLLOWS_KEYS: &str = "followsKeys";

/// Changes a server's advertised address.
#[derive(Debug, Clone)]
pub struct Advertiser(pub(crate) watch::Sender<IpAddr>);

impl Advertiser {
    /// Sets the address. The server's certificate, the administrator's kubeconfig, and the endpoint of the
    /// Service `kubernetes` are updated to match.
    pub fn set(&self, address: IpAddr) {
        self.0.send_if_modified(|current| {
            let is_changed = *current != address;
            *current = address;
            is_changed
        });
    }
}

#[derive(Debug)]
pub(crate) struct Servers {
    records: Records,
    /// This server's advertised address.
    pub(crate) advertised: watch::Sender<IpAddr>,
    /// `--api-address`.
    pub(crate) virtual_address: OnceLock<Option<IpAddr>>,
    /// The configured names and addresses in this server's certificate.
    pub(crate) names: OnceLock<BTreeSet<String>>,
    /// Withdraws this server's record when cancelled.
    announced: Mutex<Option<CancellationToken>>,
    is_leaving: AtomicBool,
}

impl Servers {
    pub(super) fn new(store: &Store, advertised: IpAddr) -> Self {
        Self {
            records: Records::new(store, COLLECTION),
            advertised: watch::Sender::new(advertised),
            virtual_address: OnceLock::new(),
            names: OnceLock::new(),
            announced: Mutex::default(),
            is_leaving: AtomicBool::new(false),
        }
    }

    pub(crate) fn address(&self) -> IpAddr {
        *self.advertised.borrow()
    }

    /// Announces this server at its current address, and withdraws the previous one.
    pub(crate) fn announce(&self, port: u16) {
        if !self.records.store.is_shared() || self.is_leaving() {
            return;
        }

        let address = self.address();
        let record = records::template(&json!({
            "address": address,
            "port": port,
            "names": self.names.get(),
            SIGNS_HEARTBEATS: true,
            FOLLOWS_KEYS: true,
        }));
        let key = self.records.key(&format!("{address}_{port}"));
        let present = self.records.store.present(&key, &record);

        let mut announced = self.announced.lock();
        if let Some(previous) = announced.take() {
            previous.cancel();
        }
        *announced = present;
    }

    /// Withdraws this server's record, before it stops.
    pub(crate) fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        let announced = self.announced.lock();
        if let Some(token) = &*announced {
            token.cancel();
        }
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Returns when a server has joined or left since the previous call. `watcher` keeps the position, and
    /// starts as `None`.
    pub(crate) async fn changed(&self, watcher: &mut Option<Watcher>) {
        if watcher.is_none() {
            *watcher = self.records.watch(None);
        }

        while let Some(changes) = watcher {
            match changes.pending() {
                Ok(pending) if pending.events.is_empty() => {}
                Ok(_) => return,
                Err(_compacted) => {
                    *watcher = None;
                    return;
                }
            }

            if changes.changed().await.is_err() {
                break;
            }
        }

        std::future::pending().await
    }

    /// The cluster's servers in this server's address family. This one is included, unless it is leaving and
    /// another one remains.
    pub(crate) fn all(&self, port: u16) -> BTreeSet<SocketAddr> {
        let own = SocketAddr::new(self.address(), port);
        let mut all = BTreeSet::from([own]);
        for server in self.announced() {
            if server.is_ipv4() == own.is_ipv4() && !server.ip().is_loopback() {
                all.insert(server);
            }
        }

        if self.is_leaving() && all.len() > 1 {
            all.remove(&own);
        }
        all
    }

    /// The names in the certificates of the servers that have a record. Servers of earlier releases report
    /// none.
    pub(crate) fn announced_names(&self) -> Vec<String> {
        self.records
            .all()
            .into_iter()
            .filter_map(|(_, entry)| {
                let mut record: Value = serde_json::from_slice(&entry.value).ok()?;
                let names = record.get_mut("names")?.take();
                serde_json::from_value::<Vec<String>>(names).ok()
            })
            .flatten()
            .collect()
    }

    /// Whether a server with a record is of a release that does not sign the heartbeats of `--api-address`.
    pub(crate) fn has_unsigned_heartbeats(&self) -> bool {
        self.records.all().into_iter().any(|(_, entry)| {
            let record = serde_json::from_slice::<Value>(&entry.value);
            record.is_ok_and(|record| record[SIGNS_HEARTBEATS] != true)
        })
    }

    /// The addresses of the running servers whose release reads the encryption keys only at its start.
    pub(crate) fn with_fixed_keys(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for (name, entry) in self.records.all() {
            let record: Value = serde_json::from_slice(&entry.value).unwrap_or_default();
            if record[FOLLOWS_KEYS] != true {
                addresses.push(record["address"].as_str().unwrap_or(&name).to_string());
            }
        }
        addresses
    }

    /// The servers that have a record. Without a shared datastore there are none.
    pub(crate) fn announced(&self) -> Vec<SocketAddr> {
        self.records
            .all()
            .into_iter()
            .filter_map(|(_, entry)| {
                let record: Value = serde_json::from_slice(&entry.value).ok()?;
                let address: IpAddr = record["address"].as_str()?.parse().ok()?;
                let port = record["port"].as_u64()?.try_into().ok()?;
                Some(SocketAddr::new(address, port))
            })
            .collect()
    }
}
