//! Session affinity: a client keeps its endpoint as long as the frontend has it.
//!
//! The map `affinity` contains the *id* of an endpoint for each client and frontend. The map `endpoint-ids`
//! has the ids of the frontend's current endpoints. Only an id that is in both maps is used, so a client
//! never reaches an endpoint that the frontend has lost, and changes need no cleanup. A stale id is deleted
//! when its client connects.
//!
//! ```text
//! sticky-n3 (shared): jump sticky;  meta priority set numgen random mod 3 goto sticky-endpoint
//! sticky:            meta priority set CLIENT map @affinity
//!                    meta priority set FRONTEND . meta priority map @endpoint-ids goto sticky-endpoint
//!                    delete @affinity { CLIENT }
//! sticky-endpoint:   meta priority set FRONTEND . meta priority map @endpoint-ids   # from the chosen index
//!                    jump record -> affinity-10800: update @affinity { CLIENT timeout 3h : meta priority }
//!                    dnat to FRONTEND . meta priority map @endpoints
//! ```
//!
//! The rules that use CLIENT exist only while a frontend has affinity, because the IPv6 rules need `jhash`,
//! which a kernel may lack.
//!
//! An upgrade may recreate the tables. The clients in the map `affinity` are carried over ([`clients`]).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use nix::errno::Errno;
use svcnet_netlink::nft::DataType::{ClassId, Integer, Port, Proto};
use svcnet_netlink::nft::{
    Batch, CLIENT_HASH_MODULUS, Chain, ChosenBy, Concat, DataType, Element, Error, Family, Field, Fields,
    MapOf, Rule, Ruleset, Set, Socket, Table, TypeOf, Verdict, client_hash,
};

use super::choice;
use super::elements::{FrontendKind, Key, List, SetId, name_at, read_address, types};
use super::layout::table;
use super::shared_chain::{AFFINITY, Pool, index_code, index_of, to_endpoint};
use crate::model::{FrontendKey, Protocol};

/// The id of the endpoint of each client.
const AFFINITY_MAP: &str = "affinity";
/// Limit of clients with session affinity. Further clients get no affinity. An element takes about 130 bytes
/// of kernel memory.
const AFFINITY_CLIENTS_MAX: u32 = 1_048_576;
/// The set of frontends with clients beyond that limit.
pub(crate) const AFFINITY_FULL_SET: &str = "affinity-full";
const AFFINITY_FULL_MAX: u32 = 1024;
/// How long a frontend stays in that set after the last such client.
const AFFINITY_FULL_TIMEOUT_MS: u64 = 600_000;
/// Seeds of the two hashes that identify an IPv6 client and frontend.
const SEEDS: [u32; 2] = [1, 2];
/// Set in every id, to distinguish it from the index of an endpoint.
const ENDPOINT_ID: u32 = 1 << 27;

/// The ids of endpoints. They depend only on the address and port, so that they are the same after a restart.
///
/// Two endpoints may have the same hash, about once in 100 frontends with 1,000 endpoints. When the first of
/// them is removed, clients of the second may move.
pub(super) fn ids(endpoints: impl Iterator<Item = SocketAddr>) -> BTreeMap<SocketAddr, u32> {
    let endpoints: BTreeSet<SocketAddr> = endpoints.collect();
    let mut taken = BTreeSet::new();
    let mut ids = BTreeMap::new();
    for at in endpoints {
        let mut salt = 0;
        while taken.contains(&id(at, salt)) {
            salt += 1;
        }

        let id = id(at, salt);
        taken.insert(id);
        ids.insert(at, id);
    }

    ids
}

fn id(at: SocketAddr, salt: u64) -> u32 {
    let hash = choice::hash(at.ip(), at.port(), salt) % u64::from(ENDPOINT_ID);
    // Clear the bit that is set in the codes of all affinity chains: `sticky` may look up a code as if it
    // were an id.
    ENDPOINT_ID | (u32::try_from(hash).unwrap_or_default() & !AFFINITY)
}

/// The fields that identify a client and the frontend that it connects to, at most 16 bytes: see
/// [`Rule::update`].
fn client(family: Family) -> &'static [Field] {
    match family {
        // The key has an address even for node ports: one map serves both.
        Family::Ip => &[Field::Saddr, Field::Daddr, Field::L4Proto, Field::Dport],
        Family::Ip6 => &[
            Field::ClientHash { seed: SEEDS[0] },
            Field::ClientHash { seed: SEEDS[1] },
        ],
    }
}

/// Encodes the client and frontend fields as an element key.
fn client_key(from: IpAddr, to: SocketAddr, protocol: Protocol) -> Concat {
    let fields = Concat::new()
        .ip(from)
        .ip(to.ip())
        .proto(protocol.number())
        .port(to.port());

    match Family::of(from) {
        Family::Ip => fields,
        Family::Ip6 => SEEDS
            .into_iter()
            .fold(Concat::new(), |key, seed| key.number(client_hash(&fields, seed))),
    }
}

impl FrontendKind {
    /// The chain that sends a client to its previous endpoint.
    pub(super) fn sticky_chain(self, pool: Pool) -> &'static str {
        match pool {
            Pool::All => name_at!(self, "sticky"),
            Pool::Local => name_at!(self, "local-sticky"),
        }
    }

    /// The chain that records the endpoint whose index or id is in the priority, and translates to it.
    pub(super) fn sticky_endpoint_chain(self, pool: Pool) -> &'static str {
        match pool {
            Pool::All => name_at!(self, "sticky-endpoint"),
            Pool::Local => name_at!(self, "local-sticky-endpoint"),
        }
    }

    /// The chain that jumps to the one for the frontend's timeout.
    pub(super) fn record_chain(self) -> &'static str {
        name_at!(self, "record")
    }
}

/// All combinations of frontend kind and pool. Each has its own chains.
fn kinds_and_pools() -> impl Iterator<Item = (FrontendKind, Pool)> {
    FrontendKind::ALL
        .into_iter()
        .flat_map(|kind| Pool::ALL.map(|pool| (kind, pool)))
}

/// The sets, chains and rules that always exist.
pub(super) fn declare(mut ruleset: Ruleset, family: Family) -> Ruleset {
    const HASHES: [TypeOf; 2] = [TypeOf::NumgenRandom(CLIENT_HASH_MODULUS); 2];

    let id = MapOf::Data(&[ClassId]);
    let affinity = match family {
        Family::Ip => Set::map(AFFINITY_MAP, types!(family, [ADDRESS, ADDRESS, Proto, Port]), id)
            .comment("client . frontend : id of its endpoint"),
        Family::Ip6 => Set::map(AFFINITY_MAP, &[Integer, Integer], id)
            .type_of(&HASHES, &[TypeOf::Priority])
            .comment("hashes of client and frontend : id of its endpoint"),
    };

    let full = Set::of(AFFINITY_FULL_SET, types!(family, [ADDRESS, Proto, Port]));
    ruleset = ruleset.set(affinity.dynamic(AFFINITY_CLIENTS_MAX)).set(
        full.dynamic(AFFINITY_FULL_MAX)
            .comment("frontends with clients beyond the size of that map"),
    );

    for kind in FrontendKind::ALL {
        ruleset = ruleset.open_chain(Chain::regular(kind.record_chain()));
    }

    for (kind, pool) in kinds_and_pools() {
        let ids = SetId::Ids(kind, pool);
        let chain = kind.sticky_endpoint_chain(pool);
        ruleset = ruleset
            .set(ids.declare(family, "frontend . index or id : id of the endpoint"))
            .open_chain(Chain::regular(kind.sticky_chain(pool)))
            .chain(Chain::regular(chain))
            .rule(to_id(Rule::new(chain), kind, family, pool).comment("look up the endpoint's id"))
            .rule(
                Rule::new(chain)
                    .jump(kind.record_chain())
                    .comment("record the client's endpoint"),
            );
        for rule in to_endpoint(chain, kind, family, pool) {
            ruleset = ruleset.rule(rule);
        }
    }

    ruleset
}

/// Replaces the index or id of an endpoint with its id. The rule stops matching if there is no such endpoint.
fn to_id(rule: Rule, kind: FrontendKind, family: Family, pool: Pool) -> Rule {
    let key = [kind.key(), &[Field::Priority]].concat();
    rule.priority_from_map(family, &key, &SetId::Ids(kind, pool).name())
}

/// The rules of all chains `sticky`, used while any frontend has affinity.
pub(super) fn sticky_rules(family: Family) -> impl Iterator<Item = Rule> {
    kinds_and_pools().flat_map(move |(kind, pool)| {
        let chain = kind.sticky_chain(pool);
        [
            Rule::new(chain)
                .priority_from_map(family, client(family), AFFINITY_MAP)
                .comment("look up the client's previous endpoint"),
            to_id(Rule::new(chain), kind, family, pool)
                .goto(kind.sticky_endpoint_chain(pool))
                .comment("the endpoint still exists"),
            Rule::new(chain)
                .delete(family, AFFINITY_MAP, client(family), &[Field::Priority])
                .comment("the endpoint was removed"),
        ]
    })
}

/// The chains of [`sticky_rules`].
pub(super) fn sticky_chains() -> impl Iterator<Item = &'static str> {
    kinds_and_pools().map(|(kind, pool)| kind.sticky_chain(pool))
}

/// The chain, sets and rules for a session affinity timeout.
pub(super) struct AffinityTimeout {
    seconds: u32,
    pub(super) chain: String,
}

impl AffinityTimeout {
    pub(super) fn new(seconds: u32) -> Self {
        let chain = format!("affinity-{seconds}");
        Self { seconds, chain }
    }

    /// Parses the timeout in seconds from the name of a chain or address set.
    pub(super) fn seconds_of(name: &str) -> Option<u32> {
        name.strip_prefix("affinity-")?.parse().ok()
    }

    pub(super) fn sets(&self) -> [SetId; 2] {
        FrontendKind::ALL.map(|kind| SetId::List(List::Affinity(self.seconds), kind))
    }

    /// The rules of this timeout's chain, which record the endpoint of a client.
    pub(super) fn rules(&self, family: Family) -> [Rule; 2] {
        let timeout_ms = u64::from(self.seconds) * 1000;
        [
            Rule::new(self.chain.clone())
                .update(
                    family,
                    AFFINITY_MAP,
                    client(family),
                    timeout_ms,
                    &[Field::Priority],
                )
                .verdict(Verdict::Return),
            // If the map is full, the previous rule stops before its verdict.
            Rule::new(self.chain.clone()).update_set(
                family,
                AFFINITY_FULL_SET,
                FrontendKind::Address.key(),
                AFFINITY_FULL_TIMEOUT_MS,
            ),
        ]
    }

    /// The rules that jump to that chain, one for each kind of frontend.
    pub(super) fn record_rules(&self, family: Family) -> [Rule; 2] {
        FrontendKind::ALL.map(|kind| {
            Rule::new(kind.record_chain())
                .in_set(family, kind.key(), &kind.set(List::Affinity(self.seconds)))
                .goto(&self.chain)
        })
    }
}

/// Whether the kernel can hash addresses. Adds and deletes a table in one transaction.
pub(super) fn has_hash(socket: &mut Socket) -> bool {
    let hash = Field::Choice {
        by: ChosenBy::Source,
        modulus: 2,
        offset: 0,
    };
    let probe = Table::new(Family::Ip, "svcnet-probe");
    let mut batch = Batch::new();
    batch.add_table(&probe, None);
    batch.add_chain(&probe, &Chain::regular("probe"));
    batch.add_rule(&probe, &Rule::new("probe").load(Family::Ip, &[hash]));
    batch.remove_table(&probe);

    match socket.commit(batch) {
        Ok(()) => true,
        Err(error) => error.errno() != Some(Errno::ENOENT),
    }
}

/// An element of the map `affinity`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownClient {
    pub(super) family: Family,
    /// The client and the frontend.
    key: Box<[u8]>,
    /// The id of the client's endpoint, in the kernel's representation.
    id: [u8; 4],
    expires_ms: u64,
}

impl KnownClient {
    pub(super) fn add(&self, table: &Table, batch: &mut Batch) {
        let element = Element {
            timeout_ms: Some(self.expires_ms),
            ..Element::value(&self.key, &self.id)
        };
        batch.add_element(table, AFFINITY_MAP, &element);
    }
}

/// The clients in a table that is about to be recreated; none if there is no such map.
pub(super) fn clients(socket: &mut Socket, family: Family) -> Result<Vec<KnownClient>, Error> {
    struct Entry {
        id: [u8; 4],
        expires_ms: u64,
    }

    // If the dump restarts, duplicate elements overwrite the earlier ones.
    let mut clients: HashMap<Box<[u8]>, Entry> = HashMap::new();
    let read = socket.elements(
        &table(family),
        AFFINITY_MAP,
        || {},
        |element| {
            let known = element.value.and_then(|value| match value.try_into() {
                Ok(id) => Some((element.key.into(), id)),
                Err(_) => read_legacy_element(element.key, value, family),
            });
            if let Some((key, id)) = known
                && let Some(expires_ms) = element.expires_ms
            {
                clients.insert(key, Entry { id, expires_ms });
            }
        },
    );

    match read {
        Err(error) if error.errno() != Some(Errno::ENOENT) => Err(error),
        _ => Ok(clients
            .into_iter()
            .map(|(key, Entry { id, expires_ms })| KnownClient {
                family,
                key,
                id,
                expires_ms,
            })
            .collect()),
    }
}

/// Reads an element of earlier releases, whose map had the addresses of clients, frontends and endpoints.
fn read_legacy_element(key: &[u8], value: &[u8], family: Family) -> Option<(Box<[u8]>, [u8; 4])> {
    let v6 = family == Family::Ip6;
    let mut fields = Fields(key);
    let from = fields.ip(v6)?;
    let to = fields.ip(v6)?;
    let protocol = Protocol::from_number(fields.proto()?)?;
    let port = fields.port()?;
    let endpoint = read_address(value, family)?;

    let key = client_key(from, SocketAddr::new(to, port), protocol);
    let id = id(endpoint, 0);
    Some((key.as_bytes().into(), index_code(id).to_ne_bytes()))
}

/// The endpoint of a client with session affinity, read from the kernel. `to` is the address that the client
/// connects to, which for a node port is one of this node's.
pub(crate) fn read(
    socket: &mut Socket,
    from: IpAddr,
    to: SocketAddr,
    protocol: Protocol,
) -> Result<Option<SocketAddr>, Error> {
    let family = Family::of(from);
    let table = table(family);
    let key = client_key(from, to, protocol);

    let id = socket.element(&table, AFFINITY_MAP, key.as_bytes(), |element| {
        Fields(element.value?).number().map(index_of)
    })?;
    let Some(id) = id else {
        return Ok(None);
    };

    let ip = to.ip();
    let port = to.port();
    let frontends = [
        FrontendKey::Address { ip, protocol, port },
        FrontendKey::NodePort {
            family,
            protocol,
            port,
        },
    ];

    for frontend in frontends {
        let map = SetId::Endpoints(Key::kind(frontend)).name();
        let key = Key::concat(frontend).number(index_code(id));
        let endpoint = socket.element(&table, &map, key.as_bytes(), |element| {
            read_address(element.value?, family)
        })?;
        if endpoint.is_some() {
            return Ok(endpoint);
        }
    }

    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::shared_chain::{SharedChain, Spread};

    fn endpoints(first: u16) -> impl Iterator<Item = SocketAddr> {
        (first..first + 3000).map(|number| {
            let [high, low] = number.to_be_bytes();
            SocketAddr::from(([10, 244, high, low], 80))
        })
    }

    fn spread(shared_chain: SharedChain) -> Option<Spread> {
        match shared_chain {
            SharedChain::Balance(spread) | SharedChain::Policy(spread) | SharedChain::Local(spread) => {
                Some(spread)
            }
            SharedChain::Drop | SharedChain::LocalDrop => None,
        }
    }

    #[test]
    fn ids_belong_to_endpoints_and_not_to_shared_chains() {
        let some = ids(endpoints(0));
        let others = ids(endpoints(1000));
        let distinct: BTreeSet<u32> = some.values().copied().collect();
        assert_eq!(distinct.len(), 3000);

        let moved = some
            .iter()
            .filter(|(at, id)| others.get(at).is_some_and(|other| other != *id));
        assert!(moved.count() <= 1, "ids do not depend on the other endpoints");

        for id in distinct {
            let code = index_code(id);
            assert_eq!(index_of(code), id);

            let shared_chain: Option<Spread> = SharedChain::from_code(code).and_then(spread);
            assert!(!shared_chain.is_some_and(|spread| spread.affinity), "{id:#x}");
        }
    }
}
