//! Recognizes the `filter` table of iptables and its built-in chains.

use svcnet_netlink::nft::{Hook, NfFamily, Table};

/// Whether this is the `filter` table of iptables-nft, which many programs share.
pub(crate) fn is_iptables_filter(table: &Table) -> bool {
    matches!(table.family, NfFamily::IP | NfFamily::IP6) && table.name == "filter"
}

/// The hook of a built-in chain of the `filter` table.
pub(crate) fn builtin_hook(chain: &str) -> Option<Hook> {
    match chain {
        "INPUT" => Some(Hook::Input),
        "FORWARD" => Some(Hook::Forward),
        "OUTPUT" => Some(Hook::Output),
        _ => None,
    }
}
