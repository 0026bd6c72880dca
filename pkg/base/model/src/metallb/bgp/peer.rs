//! BGPPeer: a router, and the settings of the session with it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::Deserialize;
use serde_json::Value;

use super::{ANNOTATION_POD_NETWORK, parse_optional, read_number};
use crate::field::FieldError;
use crate::fields::{Field, Fields as _};
use crate::metallb::layer2::{Labels, matches_any};
use crate::selector::LabelSelector;
use crate::types::GoDuration;
use crate::wellknown::NAMESPACE_METALLB;

const PORT: u16 = 179;
/// The default hold time in seconds, as RFC 4271 suggests.
const DEFAULT_HOLD_TIME: u16 = 90;
/// The shortest hold time that RFC 4271 allows, except for zero.
const HOLD_TIME_MIN: Duration = Duration::from_secs(3);
/// The placeholder for a 4-byte AS number in a 2-byte field, which no AS may use (RFC 6793, section 9).
pub const AS_TRANS: u16 = 23456;
/// The longest key that Linux accepts (`TCP_MD5SIG_MAXKEYLEN`).
const PASSWORD_BYTES_MAX: usize = 80;

#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Peer {
    pub address: SocketAddr,
    pub source: Option<IpAddr>,
    pub local_asn: u32,
    pub remote_asn: RemoteAsn,
    pub router_id: Option<Ipv4Addr>,
    /// The hold time in seconds; 0 disables keepalives.
    pub hold_time: u16,
    pub keepalive_interval: Option<Duration>,
    /// The longest delay between connection attempts.
    pub connect_interval: Option<Duration>,
    pub password: Option<Password>,
    pub graceful_restart: bool,
    /// Whether the session also carries the other address family.
    pub is_dual_stack: bool,
    pub advertises_pod_network: bool,
    node_selectors: Vec<LabelSelector>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteAsn {
    Exactly(u32),
    /// Any number except the local one.
    External,
}

/// The key for TCP MD5 signatures (RFC 2385).
#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    Inline(String),
    /// The name of a Secret in `metallb-system`, with the key `password`.
    Secret(String),
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(…)")
    }
}

impl Peer {
    pub fn read(object: &Value) -> Result<Self, Vec<FieldError>> {
        let spec = Field::of(object, "spec");
        let mut errors = Vec::new();

        for unsupported in ["interface", "vrf"].map(|name| spec.get(name)) {
            if !unsupported.text().is_empty() {
                errors.push(
                    unsupported.forbidden("svcnet supports only peers with a peerAddress in the default VRF"),
                );
            }
        }

        let address = read_address(&spec, &mut errors);
        let source = read_source(&spec, address, &mut errors);
        let port = read_number(&spec.get("peerPort"), 1, u16::MAX.into(), &mut errors).unwrap_or(PORT);
        let asns = read_asns(&spec, &mut errors);
        let router_id = parse_optional(
            &spec.get("routerID"),
            parse_router_id,
            "an IPv4 address",
            &mut errors,
        );

        let timers = Timers::read(&spec, &mut errors);
        let password = read_password(&spec, &mut errors);
        let node_selectors = read_node_selectors(&spec, &mut errors);

        if !errors.is_empty() {
            return Err(errors);
        }
        let Some(address) = address else {
            return Err(errors);
        };
        let Some((local_asn, remote_asn)) = asns else {
            return Err(errors);
        };

        Ok(Self {
            address: SocketAddr::new(address, port),
            source,
            local_asn,
            remote_asn,
            router_id,
            hold_time: timers.hold_time,
            keepalive_interval: timers.keepalive_interval,
            connect_interval: timers.connect_interval,
            password,
            graceful_restart: spec.value.flag("enableGracefulRestart"),
            is_dual_stack: spec.value.flag("dualStackAddressFamily"),
            advertises_pod_network: object["metadata"]["annotations"].text(ANNOTATION_POD_NETWORK) == "true",
            node_selectors,
        })
    }

    /// Reads a stored object. Earlier releases accepted a `holdTime` below one second, which counts as the
    /// minimum: refusing it would close the session, and truncating it would disable failure detection.
    pub fn read_stored(object: &Value) -> Result<Self, Vec<FieldError>> {
        let hold_time = parse_duration(object["spec"].text("holdTime"));
        if hold_time.is_none_or(|time| time.is_zero() || time.as_secs() > 0) {
            return Self::read(object);
        }

        let mut object = object.clone();
        object["spec"]["holdTime"] = format!("{}s", HOLD_TIME_MIN.as_secs()).into();
        Self::read(&object)
    }

    /// The errors of the AS numbers that are newly set to [`AS_TRANS`]. [`read`](Self::read) accepts it,
    /// because earlier releases did, and some routers do.
    pub fn check_new_asns(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let spec = Field::of(new, "spec");
        let mut errors = Vec::new();
        for name in ["myASN", "localASN", "peerASN"] {
            let field = spec.get(name);
            let is_unchanged = old.is_some_and(|old| old["spec"][name] == *field.value);
            if field.number() == i64::from(AS_TRANS) && !is_unchanged {
                errors.push(field.invalid("is reserved for AS_TRANS (RFC 6793): use the real AS number"));
            }
        }
        errors
    }

    pub fn selects_node(&self, node: &Labels) -> bool {
        matches_any(&self.node_selectors, node)
    }

    /// Whether the session carries routes for the address's family.
    pub fn carries(&self, address: IpAddr) -> bool {
        self.is_dual_stack || address.is_ipv4() == self.address.is_ipv4()
    }

    /// The settings that require a new session when they change. The other fields are cleared.
    #[must_use]
    pub fn session_settings(&self) -> Self {
        Self {
            advertises_pod_network: false,
            node_selectors: Vec::new(),
            ..self.clone()
        }
    }
}

struct Timers {
    hold_time: u16,
    keepalive_interval: Option<Duration>,
    connect_interval: Option<Duration>,
}

impl Timers {
    fn read(spec: &Field<'_>, errors: &mut Vec<FieldError>) -> Self {
        let hold_time = parse_optional(
            &spec.get("holdTime"),
            parse_hold_time,
            "0s, or from 3s to 65535s",
            errors,
        );
        let hold_time = hold_time.unwrap_or(DEFAULT_HOLD_TIME);

        let keepalive = parse_optional(
            &spec.get("keepaliveTime"),
            |text| parse_duration(text).filter(|time| time.as_secs() <= hold_time.into()),
            "a duration up to holdTime",
            errors,
        );

        let connect_interval = parse_optional(
            &spec.get("connectTime"),
            |text| parse_duration(text).filter(|time| seconds(*time).is_some_and(|seconds| seconds >= 1)),
            "from 1s to 65535s",
            errors,
        );

        Self {
            hold_time,
            // RFC 4271 allows at most one keepalive per second.
            keepalive_interval: keepalive
                .filter(|time| !time.is_zero())
                .map(|time| time.max(Duration::from_secs(1))),
            connect_interval,
        }
    }
}

fn parse_duration(text: &str) -> Option<Duration> {
    text.parse::<GoDuration>().ok()?.positive()
}

/// Parses a hold time into seconds.
fn parse_hold_time(text: &str) -> Option<u16> {
    let time = parse_duration(text)?;
    if !time.is_zero() && time < HOLD_TIME_MIN {
        return None;
    }

    seconds(time)
}

fn seconds(duration: Duration) -> Option<u16> {
    u16::try_from(duration.as_secs()).ok()
}

fn parse_router_id(text: &str) -> Option<Ipv4Addr> {
    text.parse().ok().filter(|id: &Ipv4Addr| !id.is_unspecified())
}

fn parse_unicast(text: &str) -> Option<IpAddr> {
    let address = text.parse::<IpAddr>().ok()?.to_canonical();
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    if address.is_unspecified() || address.is_multicast() || is_link_local {
        return None;
    }

    Some(address)
}

fn read_address(spec: &Field<'_>, errors: &mut Vec<FieldError>) -> Option<IpAddr> {
    let field = spec.get("peerAddress");
    if field.text().is_empty() {
        errors.push(field.required("the router's IP address"));
    }

    parse_optional(
        &field,
        parse_unicast,
        "a unicast IP address that is not link-local",
        errors,
    )
}

fn read_source(spec: &Field<'_>, address: Option<IpAddr>, errors: &mut Vec<FieldError>) -> Option<IpAddr> {
    parse_optional(
        &spec.get("sourceAddress"),
        |text| {
            parse_unicast(text).filter(|source| address.is_none_or(|peer| peer.is_ipv4() == source.is_ipv4()))
        },
        "an IP address of the same family as peerAddress",
        errors,
    )
}

fn read_asns(spec: &Field<'_>, errors: &mut Vec<FieldError>) -> Option<(u32, RemoteAsn)> {
    let max = u32::MAX.into();
    let my_asn = spec.get("myASN");
    let peer = spec.get("peerASN");
    let dynamic = spec.get("dynamicASN");
    if !my_asn.is_set() {
        errors.push(my_asn.required("the cluster's AS number"));
    }

    let my_asn: u32 = read_number(&my_asn, 1, max, errors)?;
    let local_asn = read_number(&spec.get("localASN"), 1, max, errors).unwrap_or(my_asn);

    let peer_asn = read_number::<u32>(&peer, 0, max, errors).filter(|asn| *asn != 0);
    let error = match (peer_asn, dynamic.text()) {
        (Some(asn), "") => return Some((local_asn, RemoteAsn::Exactly(asn))),
        (None, "internal") => return Some((local_asn, RemoteAsn::Exactly(local_asn))),
        (None, "external") => return Some((local_asn, RemoteAsn::External)),
        (None, "") => peer.required("the router's AS number, unless dynamicASN is set"),
        (Some(_), _) => dynamic.forbidden("may not be set together with peerASN"),
        (None, _) => dynamic.invalid("must be internal or external"),
    };

    errors.push(error);
    None
}

fn read_password(spec: &Field<'_>, errors: &mut Vec<FieldError>) -> Option<Password> {
    let inline = spec.get("password");
    let secret = spec.get("passwordSecret");

    let namespace = secret.get("namespace");
    if !["", NAMESPACE_METALLB].contains(&namespace.text()) {
        errors.push(namespace.invalid(format!("must be {NAMESPACE_METALLB}")));
    }

    // The error must not repeat the value.
    if inline.text().len() > PASSWORD_BYTES_MAX {
        errors.push(FieldError::too_long(inline.path.clone(), PASSWORD_BYTES_MAX));
    }

    match (inline.text(), secret.get("name").text()) {
        ("", "") => None,
        (password, "") => Some(Password::Inline(password.to_string())),
        ("", name) => Some(Password::Secret(name.to_string())),
        _ => {
            errors.push(secret.forbidden("may not be set together with password"));
            None
        }
    }
}

fn read_node_selectors(spec: &Field<'_>, errors: &mut Vec<FieldError>) -> Vec<LabelSelector> {
    let mut selectors = Vec::new();
    for item in spec.get("nodeSelectors").items() {
        let typed = match meta::LabelSelector::deserialize(item.value) {
            Ok(typed) => typed,
            Err(error) => {
                errors.push(item.invalid(error.to_string()));
                continue;
            }
        };

        match LabelSelector::try_from(&typed) {
            Ok(selector) => selectors.push(selector),
            Err(error) => errors.push(item.invalid(error.to_string())),
        }
    }

    selectors
}
