use std::path::Path;

use super::*;
use crate::volumes::requests::Item;
use crate::volumes::tests::observed;

/// The claim `shop/db` is bound to `pvc-1` on n1. n2 has these items.
fn sources(ids: &[&str]) -> Sources {
    let items = ids.iter().map(|id| Item {
        id: id.to_string(),
        path: format!("/v/{}_shop_db", &id[..5]).into(),
        is_in_trash: id.contains('.'),
        ..Item::default()
    });
    let listing = NodeListing {
        items: items.collect(),
        ..NodeListing::default()
    };
    Sources {
        nodes: ["n1".to_string(), "n2".to_string()].into(),
        volumes: Some(vec![
            observed(Path::new("/v/pvc-1_shop_db"), "Bound", "Delete").volume,
        ]),
        listings: [("n2".to_string(), listing)].into(),
    }
}

fn listing(ids: &[&str]) -> Listing {
    let mut sources = sources(ids);
    sources.volumes.as_mut().unwrap()[0].provisioned_on = Some("n2".to_string());
    Listing {
        volumes: sources.join(),
        problems: Vec::new(),
        local_only: None,
    }
}

#[test]
fn a_volume_is_not_taken_from_a_node_that_is_only_down() {
    assert_eq!(sources(&["pvc-1"]).join()[0].state, State::Copy);

    let mut renamed = sources(&["pvc-1"]);
    renamed
        .listings
        .get_mut("n2")
        .unwrap()
        .names
        .push("n1".to_string());
    assert_eq!(renamed.join()[0].state, State::Moved);

    let mut deleted = sources(&["pvc-1"]);
    deleted.nodes.remove("n1");
    assert_eq!(deleted.join()[0].state, State::Moved);
}

#[test]
fn a_name_selects_one_volume_or_none() {
    for (ids, name, expected) in [
        (&["pvc-1", "pvc-2.7"][..], "shop/db", Some("pvc-2.7")),
        (&["pvc-1", "pvc-2.7", "pvc-3.8"], "shop/db", None),
        (&["pvc-1", "pvc-2"], "shop/db", None),
        (&["pvc-1", "pvc-1.7"], "pvc-1", Some("pvc-1")),
        (&["pvc-1.7"], "pvc-1", Some("pvc-1.7")),
        (&["pvc-1"], "pvc-1.7", Some("pvc-1")),
        (&["pvc-1.7"], "", None),
    ] {
        let listing = listing(ids);
        assert_eq!(
            listing.find(name).ok().map(|listed| listed.id.as_str()),
            expected,
            "{name} in {ids:?}"
        );
    }

    let rivals = listing(&["pvc-2", "pvc-3"]);
    assert!(rivals.require_sole(rivals.adoptable().unwrap()[0]).is_err());
}

#[test]
fn a_recreated_claim_adopts_its_only_orphan() {
    let one = listing(&["pvc-1", "pvc-2", "pvc-3.7"]);
    assert_eq!(one.find_to_adopt("shop/db").unwrap().id, "pvc-2");
    assert!(
        listing(&["pvc-1", "pvc-2", "pvc-3"])
            .find_to_adopt("shop/db")
            .is_err()
    );
}

#[test]
fn the_id_of_a_trash_entry_adopts_no_other_copy_of_its_volume() {
    let listing = listing(&["pvc-2", "pvc-2.7"]);
    assert_eq!(listing.find_to_adopt("pvc-2.7").unwrap().id, "pvc-2.7");
}

#[test]
fn a_repeated_purge_selects_no_other_volume() {
    assert!(listing(&["pvc-2.7"]).find_to_purge("shop/db").is_ok());

    let listing = listing(&["pvc-2"]);
    assert!(listing.find_to_purge("pvc-2.7").is_err());
    assert!(listing.find_to_purge("shop/db").is_err());
    assert_eq!(listing.find_to_purge("pvc-2").unwrap().state, State::Orphaned);
}

#[test]
fn a_repeated_restore_does_not_select_the_volume_that_it_has_replaced() {
    for (policy, expected) in [("Delete", Some("pvc-2")), ("Retain", None)] {
        let mut sources = sources(&["pvc-1", "pvc-2"]);
        let mut listing = sources.listings.remove("n2").unwrap();
        listing.items[1].description.is_deleted_on_release = true;
        sources.listings.insert("n1".to_string(), listing);
        let released = observed(Path::new("/v/pvc-2_shop_db"), "Released", policy);
        sources.volumes.as_mut().unwrap().push(released.volume);

        let listing = Listing {
            volumes: sources.join(),
            ..Listing::default()
        };
        assert_eq!(
            listing.find("shop/db").ok().map(|listed| listed.id.as_str()),
            expected
        );
    }
}
