//! Selects the links to announce on.

use std::fmt;

use svcnet_netlink::link::Link;
use svcnet_netlink::monitor::{ChangeKind, Event};
use svcnet_netlink::packet::Mac;

use crate::config::{Config, LinkPattern};
use crate::desired::Links;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AnnouncingLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mac: Mac,
}

/// Why a link is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SkipReason {
    Loopback,
    NotEthernet,
    NoArp,
    /// A port of a bridge or bond, which receives its frames.
    Enslaved,
    /// Excluded by the configuration.
    Excluded,
    /// Down, or without a carrier.
    Down,
}

pub(crate) fn announcing_links(links: &[Link], config: &Config) -> Vec<AnnouncingLink> {
    links
        .iter()
        .filter_map(|link| {
            Some(AnnouncingLink {
                mac: usable_mac(link, config).ok()?,
                index: link.index,
                name: link.name.clone(),
            })
        })
        .collect()
}

/// Whether an event may change the selection or its networks. Events of pod links never do.
pub(crate) fn affects(event: &Event, current: &[AnnouncingLink], config: &Config) -> bool {
    let (change, link) = match event {
        Event::Link(change, link) => (change, link),
        Event::Address(_, address) => return current.iter().any(|link| link.index == address.link),
        _ => return *event == Event::Lost,
    };

    let known = current.iter().find(|known| known.index == link.index);
    match (change, usable_mac(link, config)) {
        (ChangeKind::Set, Ok(mac)) => known.is_none_or(|known| known.name != link.name || known.mac != mac),
        (ChangeKind::Set, Err(_)) | (ChangeKind::Deleted, _) => known.is_some(),
    }
}

/// The link's MAC address, or why the link cannot be used.
pub(crate) fn usable_mac(link: &Link, config: &Config) -> Result<Mac, SkipReason> {
    // Named interfaces override the default exclusions.
    let is_selected = if config.interfaces.is_empty() {
        !matches_any(&config.excluded_interfaces, &link.name)
    } else {
        matches_any(&config.interfaces, &link.name)
    };

    if link.loopback {
        return Err(SkipReason::Loopback);
    }
    let mac = link
        .mac
        .filter(|mac| *mac != [0; 6])
        .ok_or(SkipReason::NotEthernet)?;

    if link.no_arp {
        Err(SkipReason::NoArp)
    } else if link.master.is_some() {
        Err(SkipReason::Enslaved)
    } else if !is_selected {
        Err(SkipReason::Excluded)
    } else if !link.up || !link.lower_up {
        Err(SkipReason::Down)
    } else {
        Ok(mac)
    }
}

fn matches_any(patterns: &[LinkPattern], name: &str) -> bool {
    patterns.iter().any(|pattern| pattern.matches(name))
}

pub(crate) fn selected<'a>(
    announcing: &'a [AnnouncingLink],
    links: &'a Links,
) -> impl Iterator<Item = &'a AnnouncingLink> {
    announcing.iter().filter(|link| links.contains(&link.name))
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Loopback => "loopback",
            Self::NotEthernet => "not Ethernet",
            Self::NoArp => "ARP is off",
            Self::Enslaved => "port of a bridge or bond",
            Self::Excluded => "excluded by the configuration",
            Self::Down => "down",
        })
    }
}

#[cfg(test)]
#[path = "links_tests.rs"]
mod tests;
