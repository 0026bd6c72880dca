//! The kernel parameters that drop a packet although it has a route. They are read in the network namespace
//! of the calling thread, and named as sysctl(8) expects.

use crate::sysctl;

/// The parameter that disables forwarding for packets that arrive on a link, if any.
pub fn forwarding_disabled_by(link: &str, is_ipv6: bool) -> Option<String> {
    let global = if is_ipv6 {
        "net/ipv6/conf/all/forwarding"
    } else {
        "net/ipv4/ip_forward"
    };
    let is_globally_off = read(global) == Some(0);

    if is_ipv6 {
        // Linux 6.17 added force_forwarding, which overrides the global setting for a link.
        let is_forced = read(&format!("net/ipv6/conf/{link}/force_forwarding")) == Some(1);
        if is_globally_off && !is_forced {
            return Some(dotted(global));
        }
        return None;
    }

    // Writing the global parameter sets it for all links, but only the per-link values take effect.
    let per_link = format!("net/ipv4/conf/{link}/forwarding");
    if read(&per_link) != Some(0) {
        return None;
    }
    Some(dotted(if is_globally_off { global } else { &per_link }))
}

/// The reverse path filter for IPv4 packets that arrive on a link.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReversePathFilter {
    /// Whether the route to the source must use that link. Otherwise any route will do.
    pub is_strict: bool,
    /// The parameter whose value applies.
    pub sysctl: String,
    /// The link's own parameter.
    pub link_sysctl: String,
}

impl ReversePathFilter {
    /// Returns `None` if the link has no filter.
    pub fn of(link: &str) -> Option<Self> {
        let global = "net/ipv4/conf/all/rp_filter";
        let per_link = format!("net/ipv4/conf/{link}/rp_filter");

        // The kernel uses the larger value: 1 is strict, 2 is loose.
        let name = std::cmp::max_by_key(global, &per_link, |name| read(name));
        match read(name)? {
            0 => None,
            value => Some(Self {
                is_strict: value == 1,
                sysctl: dotted(name),
                link_sysctl: dotted(&per_link),
            }),
        }
    }
}

fn read(name: &str) -> Option<i32> {
    sysctl::read(name).ok()?.parse().ok()
}

/// Link names may contain dots, which sysctl(8) writes as slashes.
fn dotted(name: &str) -> String {
    let parts: Vec<String> = name.split('/').map(|part| part.replace('.', "/")).collect();
    parts.join(".")
}
