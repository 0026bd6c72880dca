//! Routing rules (`ip rule`) of svcnet: they send packets from one source address to a table.

use std::fmt;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::network_rule::NetworkRule;
use crate::route::{LOCAL, PROTOCOL_SVCNET};
use crate::rt::{Error, Rtnl};

const WITHOUT_DEFAULT: RuleAttribute = RuleAttribute::SuppressPrefixLen(0);

/// A rule of svcnet's, identified by its protocol ([`PROTOCOL_SVCNET`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoutingRule {
    /// Rules apply in ascending order.
    pub priority: u32,
    pub source: IpAddr,
    pub table: u32,
    /// Ignores the table's default route (`suppress_prefixlength 0`).
    pub without_default: bool,
}

impl RoutingRule {
    fn to_network_rule(self) -> NetworkRule {
        NetworkRule {
            priority: self.priority,
            source: self.source.into(),
            table: self.table,
        }
    }

    fn message(&self) -> RuleMessage {
        let mut message = self.to_network_rule().message();
        message.attributes.push(protocol());
        if self.without_default {
            message.attributes.push(WITHOUT_DEFAULT);
        }
        message
    }

    fn from_message(message: &RuleMessage) -> Option<Self> {
        if !message.attributes.contains(&protocol()) {
            return None;
        }

        let rule = NetworkRule::from_message(message)?;
        Some(Self {
            priority: rule.priority,
            source: rule.source.addr(),
            table: rule.table,
            without_default: message.attributes.contains(&WITHOUT_DEFAULT),
        })
    }
}

fn protocol() -> RuleAttribute {
    RuleAttribute::Protocol(RouteProtocol::from(PROTOCOL_SVCNET))
}

impl fmt::Display for RoutingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: from {} lookup {}", self.priority, self.source, self.table)
    }
}

impl Rtnl {
    /// The rules of svcnet, for both families.
    pub fn routing_rules(&mut self) -> Result<Vec<RoutingRule>, Error> {
        self.rules(RoutingRule::from_message)
    }

    /// The lowest priority number of the rules of other programs in a family, apart from the kernel's rule
    /// for the local table.
    pub fn first_foreign_rule(&mut self, is_ipv6: bool) -> Result<Option<u32>, Error> {
        let priorities = self.rules(|message| {
            let is_foreign =
                !message.attributes.contains(&protocol()) && u32::from(message.header.table) != LOCAL;
            let is_of_family = (message.header.family == AddressFamily::Inet6) == is_ipv6;
            if !is_foreign || !is_of_family {
                return None;
            }

            let priority = message.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Priority(priority) => Some(*priority),
                _ => None,
            });
            Some(priority.unwrap_or(0))
        })?;

        Ok(priorities.into_iter().min())
    }

    pub fn add_routing_rule(&mut self, rule: RoutingRule) -> Result<(), Error> {
        let message = RouteNetlinkMessage::NewRule(rule.message());
        self.request("add routing rule", rule, message, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a rule, if it exists.
    pub fn delete_routing_rule(&mut self, rule: RoutingRule) -> Result<(), Error> {
        let message = RouteNetlinkMessage::DelRule(rule.message());
        self.delete("delete routing rule", rule, message)
    }
}
