use super::super::dump::{ObservedElement, ObservedRule, comment};
use super::super::object::{Family, Table};
use super::super::uapi::*;
use super::rule::Rule;
use super::set::Set;
use super::{Listing, TableObject, read_chain};
use crate::attr::Reader;

/// Reads the body of a message as every kind of object, and prints the result.
pub(crate) fn read_any(body: &[u8]) {
    for family in [Family::Ip, Family::Ip6] {
        let table = Table::new(family, "any");
        let attributes = Reader::new(body);

        let mut sets: Vec<Set> = Set::read(&table, &attributes).into_iter().collect();
        for set in &mut sets {
            let elements = Reader::new(body).filter_map(|(_, element)| ObservedElement::read(element));
            set.set_elements(elements.map(|element| set.element(&element)).collect());
        }

        let rule = ObservedRule {
            family: table.family,
            chain: "any".to_string(),
            handle: 0,
            expressions: body.to_vec(),
            comment: comment(&attributes, NFTA_RULE_USERDATA),
        };
        let listing = Listing {
            table: TableObject {
                family: table.family,
                name: table.name.to_string(),
                handle: 0,
                comment: comment(&attributes, NFTA_TABLE_USERDATA),
            },
            sets,
            chains: vec![read_chain(&table, &attributes)],
            rules: vec![Rule::from_observed(&table, rule)],
        };

        _ = listing.to_string();
        _ = listing.objects().count();
    }
}
