//! Reports the host ports that objects have claimed on a node, but that its port arbiter has not granted.
//! `svcnet why` and `svcnet status` query the agents for this.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use svcnet_ports::admin::{self, State};
use svcnet_ports::{Claim, Holder, Ledger, Port, Reach, Refusal};

/// The path of the agent's handler for [`PortConflicts::read`].
pub const PORTS: &str = "/inspect/ports";
/// The maximum number of claims in a response. Tenants can create any number of them.
const WAITING_MAX: usize = 200;
const LISTENERS_MAX: usize = 500;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PortsQuery {
    /// Without a port, the response has only the waiting claims and the listeners, of all ports.
    pub(crate) port: Option<Port>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PortConflicts {
    pub waiting: Vec<Waiting>,
    /// The sockets of the host, for a query without a port.
    pub listeners: Vec<Listener>,
    /// The programs that have the port on a single address.
    pub(crate) programs: Vec<Program>,
    /// The LoadBalancer Services that hold the port only on the Node's InternalIPs.
    pub(crate) confined: BTreeSet<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Waiting {
    /// The claim, reduced to the ports that were not granted.
    pub claim: Claim,
    pub refusal: Refusal,
    /// Whether the claim has held one of these ports.
    #[serde(default, rename = "hasLost")]
    pub has_lost: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Listener {
    pub port: Port,
    /// The address, or `*` for all.
    pub address: String,
    /// A description such as `the program nginx`.
    pub user: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Program {
    pub(crate) address: IpAddr,
    /// A description such as `the program nginx`.
    pub(crate) description: String,
    pub(crate) is_listening: bool,
}

impl PortConflicts {
    /// Builds the response. This runs in the agent, and blocks.
    pub fn read(
        query: &PortsQuery,
        ledger: &Ledger,
        data_dir: &Path,
        run_dir: &Path,
    ) -> anyhow::Result<Self> {
        let mut withheld = Self {
            waiting: pending_claims(ledger, query.port),
            ..Self::default()
        };
        let Some(port) = query.port else {
            withheld.listeners = listeners(ledger);
            return Ok(withheld);
        };

        for entry in ledger.entries() {
            if let Holder::Service(name) = &entry.claim.holder
                && entry.is_confined
                && entry.held.contains(&port)
            {
                withheld.confined.insert(name.clone());
            }
        }

        if ledger
            .reservations()
            .iter()
            .any(|reservation| reservation.port == port && !reservation.address.is_unspecified())
        {
            let rows = admin::list(data_dir, run_dir)?;
            withheld.programs = programs(rows, port);
        }

        Ok(withheld)
    }
}

impl Waiting {
    /// Whether one user of the ingress waits for another. The ingress then has the port, and routes it to
    /// the other one.
    pub fn is_within_ingress(&self) -> bool {
        is_ingress(&self.claim.holder)
            && matches!(&self.refusal, Refusal::Held(_, holder) if is_ingress(holder))
    }
}

pub(crate) fn is_ingress(holder: &Holder) -> bool {
    matches!(
        holder,
        Holder::Ingress | Holder::Gateway(_) | Holder::UnlistedIngress
    )
}

fn pending_claims(ledger: &Ledger, port: Option<Port>) -> Vec<Waiting> {
    let mut waiting = Vec::new();
    for entry in ledger.entries() {
        let Some(refusal) = &entry.refusal else {
            continue;
        };

        // These claims occupy nothing of their own.
        if matches!(entry.claim.reach, Reach::Shared | Reach::Nothing) {
            continue;
        }

        let mut claim = entry.claim.clone();
        claim.ports = &claim.ports - &entry.held;
        if port.is_none_or(|port| claim.ports.contains(&port)) {
            let refusal = refusal.clone();
            waiting.push(Waiting {
                claim,
                refusal,
                has_lost: !entry.lost.is_empty(),
            });
        }
    }

    waiting.sort_by_key(|waiting| !waiting.has_lost);
    waiting.truncate(WAITING_MAX);
    waiting
}

fn listeners(ledger: &Ledger) -> Vec<Listener> {
    let rows = admin::listeners(ledger).into_iter().take(LISTENERS_MAX);
    rows.map(|row| Listener {
        port: row.port,
        address: row.address,
        user: row.user,
    })
    .collect()
}

fn programs(rows: Vec<admin::Row>, port: Port) -> Vec<Program> {
    let mut programs = Vec::new();
    for row in rows {
        if row.port == port
            && matches!(row.state, State::Listening | State::Reserved)
            && let Ok(address) = row.address.parse()
        {
            programs.push(Program {
                address,
                description: row.user,
                is_listening: row.state == State::Listening,
            });
        }
    }

    programs
}
