//! Adds and deletes single elements of sets and maps.

use std::net::IpAddr;

use svcnet_netlink::nft::{Batch, Concat, Data, Element, Table, Verdict};

pub(crate) fn add_jump(batch: &mut Batch, table: &Table, map: &str, address: IpAddr, chain: &str) {
    let key = Concat::new().ip(address);
    let verdict = Verdict::Jump(chain.to_string());
    let element = Element {
        data: Data::Verdict(&verdict),
        ..Element::key(key.as_bytes())
    };
    batch.add_element(table, map, &element);
}

pub(crate) fn add_key(batch: &mut Batch, table: &Table, set: &str, key: Concat) {
    batch.add_element(table, set, &Element::key(key.as_bytes()));
}

pub(crate) fn delete_key(batch: &mut Batch, table: &Table, set: &str, key: Concat) {
    batch.delete_element(table, set, key.as_bytes(), None);
}
