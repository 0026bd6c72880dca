//! The kinds of the Gateway API (gateway.networking.k8s.io). The schemas of upstream's
//! CustomResourceDefinitions default and validate them, and each is compiled when its kind is first written.

pub(crate) mod gateway_class;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::LazyLock;

use flate2::read::GzDecoder;
use serde_json::{Value, json};
use svcnet_schema::{Part, STANDALONE, Schema};

use crate::columns::{AGE, NAME, column};
use crate::field::FieldError;
use crate::kind::{Column, Kind};
use crate::rules::Fields;

/// A line `KIND SCHEMA` for each kind, written by `openapi/gateway_rules.py`.
static SCHEMAS: &[u8] = include_bytes!("../../../openapi/gateway-rules.gz");

/// The kind with this name, with the defaults and validation of its schema.
macro_rules! from_schema {
    ($kind:literal) => {{
        static SCHEMA: LazyLock<Schema> = LazyLock::new(|| compile($kind));
        Kind {
            kind: $kind,
            default: |new, _| default(&SCHEMA, new),
            validate: |new, old| validate(&SCHEMA, new, old),
            evaluates_schema: true,
            ..Kind::GATEWAY_API
        }
    }};
}

pub(crate) const GATEWAY: Kind = Kind {
    plural: "gateways",
    singular: "gateway",
    short_names: &["gtw"],
    columns: &GATEWAY_COLUMNS,
    ..from_schema!("Gateway")
};

pub(crate) const LISTENER_SET: Kind = Kind {
    plural: "listenersets",
    singular: "listenerset",
    short_names: &["lset"],
    columns: &LISTENER_SET_COLUMNS,
    ..from_schema!("ListenerSet")
};

pub(crate) const HTTP_ROUTE: Kind = Kind {
    plural: "httproutes",
    singular: "httproute",
    columns: &ROUTE_COLUMNS,
    ..from_schema!("HTTPRoute")
};

pub(crate) const GRPC_ROUTE: Kind = Kind {
    plural: "grpcroutes",
    singular: "grpcroute",
    columns: &ROUTE_COLUMNS,
    ..from_schema!("GRPCRoute")
};

pub(crate) const TLS_ROUTE: Kind = Kind {
    plural: "tlsroutes",
    singular: "tlsroute",
    columns: &ROUTE_COLUMNS,
    ..from_schema!("TLSRoute")
};

pub(crate) const TCP_ROUTE: Kind = Kind {
    plural: "tcproutes",
    singular: "tcproute",
    ..from_schema!("TCPRoute")
};

pub(crate) const UDP_ROUTE: Kind = Kind {
    plural: "udproutes",
    singular: "udproute",
    ..from_schema!("UDPRoute")
};

pub(crate) const REFERENCE_GRANT: Kind = Kind {
    plural: "referencegrants",
    singular: "referencegrant",
    short_names: &["refgrant"],
    status: false,
    ..from_schema!("ReferenceGrant")
};

pub(crate) const BACKEND_TLS_POLICY: Kind = Kind {
    plural: "backendtlspolicies",
    singular: "backendtlspolicy",
    short_names: &["btlspolicy"],
    ..from_schema!("BackendTLSPolicy")
};

const GATEWAY_COLUMNS: [Column; 5] = [
    NAME,
    column("Class", "The GatewayClass.", |gateway, _| {
        json!(gateway["spec"].text("gatewayClassName"))
    }),
    column(
        "Address",
        "The addresses that clients connect to.",
        |gateway, _| {
            let addresses: Vec<&str> = gateway["status"]
                .list("addresses")
                .iter()
                .map(|address| address.text("value"))
                .collect();
            json!(addresses.join(","))
        },
    ),
    column(
        "Programmed",
        "Whether the listeners are programmed.",
        |gateway, _| condition_status(&gateway["status"], "Programmed"),
    ),
    AGE,
];

const LISTENER_SET_COLUMNS: [Column; 4] = [
    NAME,
    column(
        "Accepted",
        "Whether the Gateway has accepted the listeners.",
        |set, _| condition_status(&set["status"], "Accepted"),
    ),
    column("Programmed", "Whether the listeners are programmed.", |set, _| {
        condition_status(&set["status"], "Programmed")
    }),
    AGE,
];

const ROUTE_COLUMNS: [Column; 3] = [
    NAME,
    column(
        "Hostnames",
        "The hostnames that the route matches.",
        |route, _| super::l2_advertisement::as_json(&route["spec"]["hostnames"]),
    ),
    AGE,
];

/// The status of a condition, for a column.
fn condition_status(status: &Value, type_: &str) -> Value {
    status
        .list("conditions")
        .iter()
        .find(|condition| condition["type"] == type_)
        .map_or(Value::Null, |condition| condition["status"].clone())
}

fn source(kind: &str) -> Option<Value> {
    let text = io::read_to_string(GzDecoder::new(SCHEMAS)).ok()?;
    let (_, schema) = text
        .lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(name, _)| *name == kind)?;
    serde_json::from_str(schema).ok()
}

#[expect(clippy::expect_used, reason = "the input is part of the binary")]
fn compile(kind: &str) -> Schema {
    let source = source(kind).expect("invariant: the kind has a schema");
    Schema::compile(&source, STANDALONE).expect("invariant: own schemas compile")
}

fn default(schema: &Schema, object: &mut Value) {
    // Defaults only reach the size limit in lists that are far too long, which validation rejects.
    _ = schema.default(object);
}

fn with_defaults(schema: &Schema, object: &Value) -> Value {
    let mut object = object.clone();
    default(schema, &mut object);
    object
}

fn validate(schema: &Schema, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    // Rules rely on the defaults, of which an earlier release may have stored fewer.
    let new = with_defaults(schema, new);
    let old = old.map(|old| with_defaults(schema, old));

    // A write to the status leaves the rest unchanged, so ratcheting tolerates the errors there.
    let (errors, _) = schema.validate(&new, old.as_ref(), Part::Object);
    errors
}
