//! BGPPeer, BGPAdvertisement and Community (MetalLB). The columns and defaults are those of MetalLB's
//! CustomResourceDefinitions.

use serde_json::Value;

use super::l2_advertisement::{as_json, mark_ignored};
use crate::columns::{NAME, column};
use crate::kind::{Column, Kind};
use crate::metallb::bgp::{self, Advertisement, Peer};
use crate::rules::set_default;

pub(crate) const PEER: Kind = Kind {
    version: bgp::PEER_VERSION,
    kind: "BGPPeer",
    plural: "bgppeers",
    singular: "bgppeer",
    columns: &PEER_COLUMNS,
    default: |new, old| {
        let defaults = [
            ("disableMP", false.into()),
            ("dualStackAddressFamily", false.into()),
            ("peerPort", 179.into()),
        ];
        default(new, old, &defaults);
    },
    validate: |new, old| {
        let keeps_hold_time = old.is_some_and(|old| old["spec"]["holdTime"] == new["spec"]["holdTime"]);
        let peer = if keeps_hold_time {
            Peer::read_stored(new)
        } else {
            Peer::read(new)
        };

        let mut errors = peer.err().unwrap_or_default();
        errors.extend(Peer::check_new_asns(new, old));
        errors
    },
    ..Kind::METALLB
};

pub(crate) const ADVERTISEMENT: Kind = Kind {
    kind: "BGPAdvertisement",
    plural: "bgpadvertisements",
    singular: "bgpadvertisement",
    columns: &ADVERTISEMENT_COLUMNS,
    default: |new, old| {
        default(
            new,
            old,
            &[
                ("aggregationLength", 32.into()),
                ("aggregationLengthV6", 128.into()),
            ],
        )
    },
    validate: |new, _| Advertisement::read(new).err().unwrap_or_default(),
    ..Kind::METALLB
};

pub(crate) const COMMUNITY: Kind = Kind {
    kind: "Community",
    plural: "communities",
    singular: "community",
    default: mark_ignored,
    validate: |new, _| bgp::aliases(new).err().unwrap_or_default(),
    ..Kind::METALLB
};

const PEER_COLUMNS: [Column; 5] = [
    NAME,
    column("Address", "The router's address.", |object, _| {
        object["spec"]["peerAddress"].clone()
    }),
    column("ASN", "The router's AS number.", |object, _| {
        as_json(&object["spec"]["peerASN"])
    }),
    column("BFD Profile", "Has no effect in svcnet.", |object, _| {
        object["spec"]["bfdProfile"].clone()
    }),
    column(
        "Multi Hops",
        "Whether the router is on another network.",
        |object, _| as_json(&object["spec"]["ebgpMultiHop"]),
    ),
];

const ADVERTISEMENT_COLUMNS: [Column; 5] = [
    NAME,
    column(
        "IPAddressPools",
        "The pools that are advertised, by name.",
        |object, _| as_json(&object["spec"]["ipAddressPools"]),
    ),
    column(
        "IPAddressPool Selectors",
        "The pools that are advertised, by label.",
        |object, _| as_json(&object["spec"]["ipAddressPoolSelectors"]),
    ),
    column("Peers", "The BGPPeers that get the routes.", |object, _| {
        as_json(&object["spec"]["peers"])
    }),
    Column {
        priority: 10,
        ..column(
            "Node Selectors",
            "The nodes that advertise the addresses.",
            |object, _| as_json(&object["spec"]["nodeSelectors"]),
        )
    },
];

fn default(new: &mut Value, old: Option<&Value>, defaults: &[(&str, Value)]) {
    mark_ignored(new, old);
    if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
        for (name, value) in defaults {
            set_default(spec, name, value.clone());
        }
    }
}
