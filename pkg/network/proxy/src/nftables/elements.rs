//! Elements of the sets and maps in the tables of both kernel modes. `nftables` mode keys them by frontend,
//! `ipvs` mode by virtual service.

use std::borrow::Cow;
use std::fmt;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use svcnet_netlink::nft::DataType::{ClassId, Port, Proto};
use svcnet_netlink::nft::{
    Batch, Concat, Data, DataType, Element, Error, Family, Field, Fields, MapOf, ObservedElement, Set,
    Socket, Table,
};

use super::shared_chain::{Pool, SharedChain, index_code, index_of};
use crate::model::{FrontendKey, Protocol};

/// The types of a key or value, where `ADDRESS` is an address of the family.
macro_rules! types {
    ($family:expr, [$($field:expr),+]) => {
        match $family {
            Family::Ip => {
                const ADDRESS: DataType = DataType::Ipv4;
                const TYPES: &[DataType] = &[$($field),+];
                TYPES
            }
            Family::Ip6 => {
                const ADDRESS: DataType = DataType::Ipv6;
                const TYPES: &[DataType] = &[$($field),+];
                TYPES
            }
        }
    };
}
pub(crate) use types;

/// The name of a set or chain for address frontends, with a prefix for the node port variant.
macro_rules! name_at {
    ($kind:expr, $name:literal) => {
        match $kind {
            FrontendKind::Address => $name,
            FrontendKind::NodePort => concat!("port-", $name),
        }
    };
}
pub(crate) use name_at;

/// Whether a frontend is an address or a port of each node. Their keys differ, so each kind has its own sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FrontendKind {
    Address,
    NodePort,
}

impl FrontendKind {
    pub(crate) const ALL: [Self; 2] = [Self::Address, Self::NodePort];

    /// The fields of a frontend's key.
    pub(crate) fn key(self) -> &'static [Field] {
        match self {
            Self::Address => &[Field::Daddr, Field::L4Proto, Field::Dport],
            Self::NodePort => &[Field::L4Proto, Field::Dport],
        }
    }

    /// The key fields of a translated connection, taken from its original destination.
    pub(crate) fn original_key(self) -> &'static [Field] {
        match self {
            Self::Address => &[Field::OriginalDaddr, Field::L4Proto, Field::OriginalDport],
            Self::NodePort => &[Field::L4Proto, Field::OriginalDport],
        }
    }
}

/// The owner of a set element.
pub trait Key: Copy + Ord + Hash + fmt::Display {
    fn family(self) -> Family;
    fn kind(self) -> FrontendKind;
    fn concat(self) -> Concat;
    fn read(fields: &mut Fields<'_>, family: Family, kind: FrontendKind) -> Option<Self>;

    #[deprecated = "renamed to `kind`"]
    fn place(self) -> FrontendKind {
        self.kind()
    }
}

impl Key for FrontendKey {
    fn family(self) -> Family {
        FrontendKey::family(self)
    }

    fn kind(self) -> FrontendKind {
        match self {
            Self::Address { .. } => FrontendKind::Address,
            Self::NodePort { .. } => FrontendKind::NodePort,
        }
    }

    fn concat(self) -> Concat {
        let key = match self {
            Self::Address { ip, .. } => Concat::new().ip(ip),
            Self::NodePort { .. } => Concat::new(),
        };
        key.proto(self.protocol().number()).port(self.port())
    }

    fn read(fields: &mut Fields<'_>, family: Family, kind: FrontendKind) -> Option<Self> {
        let ip = match kind {
            FrontendKind::Address => Some(fields.ip(family == Family::Ip6)?),
            FrontendKind::NodePort => None,
        };
        let protocol = Protocol::from_number(fields.proto()?)?;
        let port = fields.port()?;

        Some(match ip {
            Some(ip) => Self::Address { ip, protocol, port },
            None => Self::NodePort {
                family,
                protocol,
                port,
            },
        })
    }
}

/// A list with at most one element for each frontend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum List {
    /// All frontends that connections may reach, with their chains.
    Services,
    /// The chain for clients outside the cluster, where it differs.
    External,
    /// All virtual services of svcnet (IPVS mode).
    Frontends,
    /// Frontends without endpoints.
    Refused,
    /// Frontends with endpoints only on other nodes, and policy `Local` for all clients (IPVS mode).
    Dropped,
    /// Like [`Self::Dropped`], but only for clients outside the cluster (IPVS mode).
    DroppedOutside,
    /// The source address is replaced unless it is a pod's.
    Masquerade,
    /// The source address is replaced only if it is this node's.
    MasqueradeOwn,
    /// Frontends with session affinity, with the timeout in seconds.
    Affinity(u32),
    /// Only clients from some networks are allowed.
    Restricted,
}

/// A set or map with elements for frontends. The order groups the elements of one set in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum SetId {
    List(List, FrontendKind),
    Endpoints(FrontendKind),
    /// The ids of endpoints with session affinity.
    Ids(FrontendKind, Pool),
    Hairpins,
    ClusterIps,
    /// Addresses on the link of IPVS mode.
    Bound,
    Sources,
}

impl SetId {
    pub(crate) fn name(self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            Self::List(list, kind) => match (list, kind) {
                (List::Services, FrontendKind::Address) => "services",
                (List::Services, FrontendKind::NodePort) => "ports",
                (List::External, _) => name_at!(kind, "external"),
                (List::Frontends, _) => "frontends",
                (List::Refused, _) => name_at!(kind, "refused"),
                (List::Dropped, _) => "dropped",
                (List::DroppedOutside, _) => "dropped-outside",
                (List::Masquerade, _) => name_at!(kind, "masquerade-all"),
                (List::MasqueradeOwn, _) => name_at!(kind, "masquerade-own"),
                (List::Affinity(seconds), _) => {
                    return format!("{}{seconds}", name_at!(kind, "affinity-")).into();
                }
                (List::Restricted, _) => "restricted",
            },
            Self::Endpoints(kind) => name_at!(kind, "endpoints"),
            Self::Ids(kind, Pool::All) => name_at!(kind, "endpoint-ids"),
            Self::Ids(kind, Pool::Local) => name_at!(kind, "local-endpoint-ids"),
            Self::Hairpins => "hairpin",
            Self::ClusterIps => "cluster-ips",
            Self::Bound => "bound",
            Self::Sources => "sources",
        })
    }

    /// The fields of a key of [`Self::Sources`]. Like [`FrontendKind::key`], but a saved ruleset must load
    /// again: see [`Field::L4Proto`].
    pub(crate) const fn source_key() -> &'static [Field] {
        &[Field::Daddr, Field::CtProtocol, Field::Dport, Field::Saddr]
    }

    /// The declaration of the set in a table of that family.
    pub(crate) fn declare(self, family: Family, comment: &'static str) -> Set {
        let key = match self {
            Self::List(_, FrontendKind::Address) => types!(family, [ADDRESS, Proto, Port]),
            Self::List(_, FrontendKind::NodePort) => &[Proto, Port],
            Self::Endpoints(FrontendKind::Address) | Self::Ids(FrontendKind::Address, _) => {
                types!(family, [ADDRESS, Proto, Port, ClassId])
            }
            Self::Endpoints(FrontendKind::NodePort) | Self::Ids(FrontendKind::NodePort, _) => {
                &[Proto, Port, ClassId]
            }
            Self::Hairpins => types!(family, [ADDRESS, ADDRESS]),
            Self::ClusterIps | Self::Bound => types!(family, [ADDRESS]),
            Self::Sources => types!(family, [ADDRESS, Proto, Port, ADDRESS]),
        };

        let mut set = Set::of("", key).comment(comment);
        set.name = self.name();
        set.interval = self == Self::Sources;
        set.map = match self {
            Self::List(List::Services | List::External, _) | Self::Ids(..) => Some(MapOf::Data(&[ClassId])),
            Self::Endpoints(_) => Some(MapOf::Data(types!(family, [ADDRESS, Port]))),
            _ => None,
        };
        set
    }

    /// Reads all elements of the set. Elements that do not parse belong to no frontend and are harmless: they
    /// are ignored.
    pub(crate) fn read<K: Key>(
        self,
        socket: &mut Socket,
        family: Family,
        table: &Table,
        mut each: impl FnMut(ElementKey<K>, Value, Option<&str>),
    ) -> Result<(), Error> {
        // If the dump restarts, duplicate elements overwrite the earlier ones.
        socket.elements(
            table,
            &self.name(),
            || {},
            |element| {
                if let Some((element_key, value)) = self.parse(family, &element) {
                    each(element_key, value, element.comment);
                }
            },
        )
    }

    /// Like [`Self::read`], for the elements with these keys. Not for [`Self::Sources`].
    pub(super) fn look_up(
        self,
        socket: &mut Socket,
        family: Family,
        table: &Table,
        keys: &[ElementKey],
        mut each: impl FnMut(ElementKey, Value, Option<&str>),
    ) -> Result<(), Error> {
        let keys = keys.iter().map(|key| key.keys().0);
        socket.look_up(table, &self.name(), keys, |element| {
            if let Some((element_key, value)) = self.parse(family, &element) {
                each(element_key, value, element.comment);
            }
        })
    }

    fn parse<K: Key>(self, family: Family, element: &ObservedElement<'_>) -> Option<(ElementKey<K>, Value)> {
        let v6 = family == Family::Ip6;
        let mut fields = Fields(element.key);

        let element_key = match self {
            Self::List(list, kind) => {
                let element_key = ElementKey::Frontend(list, K::read(&mut fields, family, kind)?);
                let value = match element.value {
                    Some(bytes) => {
                        let code = Fields(bytes).number()?;
                        Value::Chain(SharedChain::from_code(code)?)
                    }
                    None => Value::Member,
                };
                return Some((element_key, value));
            }

            Self::Endpoints(kind) => {
                let key = K::read(&mut fields, family, kind)?;
                let element_key = ElementKey::Endpoint(key, index_of(fields.number()?));
                let value = element.value?;
                let endpoint = read_address(value, family)?;
                return Some((element_key, Value::Endpoint(endpoint)));
            }

            Self::Ids(kind, pool) => {
                let key = K::read(&mut fields, family, kind)?;
                let element_key = ElementKey::Id(key, pool, index_of(fields.number()?));
                let value = element.value?;
                let code = Fields(value).number()?;
                return Some((element_key, Value::Id(index_of(code))));
            }

            Self::Hairpins => ElementKey::Hairpin(fields.ip(v6)?),
            Self::ClusterIps => ElementKey::ClusterIp(fields.ip(v6)?),
            Self::Bound => ElementKey::Bound(fields.ip(v6)?),
            Self::Sources => {
                let mut end = Fields(element.key_end.unwrap_or(element.key));
                let key = K::read(&mut fields, family, FrontendKind::Address)?;
                // The end of the range repeats the frontend.
                K::read(&mut end, family, FrontendKind::Address)?;

                let first = fields.ip(v6)?;
                let prefix = match (first, end.ip(v6)?) {
                    (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                    (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
                    _ => return None,
                };
                let prefix = u8::try_from(prefix).ok()?;
                let network = IpNet::new(first, prefix).ok()?;
                ElementKey::Source(key, network)
            }
        };

        Some((element_key, Value::Member))
    }
}

/// Decodes an address and port, as maps store endpoints.
pub(crate) fn read_address(bytes: &[u8], family: Family) -> Option<SocketAddr> {
    let mut fields = Fields(bytes);
    let ip = fields.ip(family == Family::Ip6)?;
    let port = fields.port()?;
    Some(SocketAddr::new(ip, port))
}

/// The key of an element, and the set that it is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ElementKey<K = FrontendKey> {
    Frontend(List, K),
    /// The endpoint with that index or id.
    Endpoint(K, u32),
    /// The id of the endpoint with that index or id, if clients may keep it.
    Id(K, Pool, u32),
    /// A local endpoint that may connect to itself.
    Hairpin(IpAddr),
    ClusterIp(IpAddr),
    /// An address on the link of IPVS mode.
    Bound(IpAddr),
    /// A network that a restricted frontend allows.
    Source(K, IpNet),
}

impl<K: Key> ElementKey<K> {
    pub(crate) fn family(self) -> Family {
        match self {
            Self::Frontend(_, key) | Self::Endpoint(key, _) | Self::Id(key, ..) | Self::Source(key, _) => {
                key.family()
            }
            Self::Hairpin(ip) | Self::ClusterIp(ip) | Self::Bound(ip) => Family::of(ip),
        }
    }

    /// The frontend that owns the element; `None` for address elements, which are shared.
    pub(crate) fn frontend(self) -> Option<K> {
        match self {
            Self::Frontend(_, key) | Self::Endpoint(key, _) | Self::Id(key, ..) | Self::Source(key, _) => {
                Some(key)
            }
            Self::Hairpin(_) | Self::ClusterIp(_) | Self::Bound(_) => None,
        }
    }

    pub(crate) fn set(self) -> SetId {
        match self {
            Self::Frontend(list, key) => SetId::List(list, key.kind()),
            Self::Endpoint(key, _) => SetId::Endpoints(key.kind()),
            Self::Id(key, pool, _) => SetId::Ids(key.kind(), pool),
            Self::Hairpin(_) => SetId::Hairpins,
            Self::ClusterIp(_) => SetId::ClusterIps,
            Self::Bound(_) => SetId::Bound,
            Self::Source(..) => SetId::Sources,
        }
    }

    /// The first and, for a range, the last key.
    fn keys(self) -> (Concat, Option<Concat>) {
        let key = match self {
            Self::Frontend(_, key) => key.concat(),
            Self::Endpoint(key, index) | Self::Id(key, _, index) => key.concat().number(index_code(index)),
            Self::Hairpin(ip) => Concat::new().ip(ip).ip(ip),
            Self::ClusterIp(ip) | Self::Bound(ip) => Concat::new().ip(ip),
            Self::Source(key, net) => {
                return (
                    key.concat().ip(net.network()),
                    Some(key.concat().ip(net.broadcast())),
                );
            }
        };
        (key, None)
    }

    pub(crate) fn add(self, value: Value, name: &str, table: &Table, batch: &mut Batch) {
        let (key, key_end) = self.keys();
        let value = value.concat();

        let element = Element {
            key_end: key_end.as_ref().map(Concat::as_bytes),
            data: value
                .as_ref()
                .map_or(Data::None, |value| Data::Value(value.as_bytes())),
            comment: if name.is_empty() { None } else { Some(name) },
            ..Element::key(key.as_bytes())
        };
        batch.add_element(table, &self.set().name(), &element);
    }

    pub(crate) fn delete(self, table: &Table, batch: &mut Batch) {
        let (key, key_end) = self.keys();
        let key_end = key_end.as_ref().map(Concat::as_bytes);
        batch.delete_element(table, &self.set().name(), key.as_bytes(), key_end);
    }
}

impl<K: Key> fmt::Display for ElementKey<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.set().name())?;
        match self {
            Self::Frontend(_, key) => key.fmt(f),
            Self::Endpoint(key, index) | Self::Id(key, _, index) => write!(f, "{key} #{index}"),
            Self::Hairpin(ip) | Self::ClusterIp(ip) | Self::Bound(ip) => ip.fmt(f),
            Self::Source(key, net) => write!(f, "{key} from {net}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Value {
    /// Elements of sets have no value.
    Member,
    Chain(SharedChain),
    Endpoint(SocketAddr),
    /// The id of an endpoint.
    Id(u32),
}

impl Value {
    fn concat(self) -> Option<Concat> {
        match self {
            Self::Member => None,
            Self::Chain(shared_chain) => Some(Concat::new().number(shared_chain.code())),
            Self::Endpoint(at) => Some(Concat::new().ip(at.ip()).port(at.port())),
            Self::Id(id) => Some(Concat::new().number(index_code(id))),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member => Ok(()),
            Self::Chain(shared_chain) => write!(f, ": {shared_chain}"),
            Self::Endpoint(at) => write!(f, ": {at}"),
            Self::Id(id) => write!(f, ": #{id}"),
        }
    }
}
