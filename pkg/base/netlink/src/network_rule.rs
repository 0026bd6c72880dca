//! Routing rules (`ip rule`) that send packets from a whole network to a table. The table identifies their
//! owner.

use std::fmt;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::addr::family;
use crate::rt::{Answer, Rtnl, Socket};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkRule {
    /// Rules apply in ascending order.
    pub priority: u32,
    pub source: IpNet,
    pub table: u32,
}

impl NetworkRule {
    pub(crate) fn message(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        message.header.family = family(self.source.addr());
        message.header.src_len = self.source.prefix_len();
        message.header.action = RuleAction::ToTable;
        message.attributes = vec![
            RuleAttribute::Source(self.source.network()),
            RuleAttribute::Priority(self.priority),
            RuleAttribute::Table(self.table),
        ];
        message
    }

    pub(crate) fn from_message(message: &RuleMessage) -> Option<Self> {
        let mut priority = 0;
        let mut source = None;
        let mut table = message.header.table.into();
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Source(address) => source = Some(*address),
                RuleAttribute::Priority(found) => priority = *found,
                RuleAttribute::Table(found) => table = *found,
                _ => {}
            }
        }

        Some(Self {
            priority,
            source: IpNet::new(source?, message.header.src_len).ok()?,
            table,
        })
    }
}

impl fmt::Display for NetworkRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: from {} lookup {}", self.priority, self.source, self.table)
    }
}

impl<S: Socket> Rtnl<S> {
    /// The rules that select a table, for both families.
    pub fn network_rules(&mut self, table: u32) -> Answer<'_, S, Vec<NetworkRule>> {
        self.rules(move |message| NetworkRule::from_message(message).filter(|rule| rule.table == table))
    }

    /// The rules of both families that `read` accepts.
    pub(crate) fn rules<'a, T: Send + 'a>(
        &'a mut self,
        read: impl Fn(&RuleMessage) -> Option<T> + Send + Sync + 'a,
    ) -> Answer<'a, S, Vec<T>> {
        self.run(|mut rt| async move {
            let mut found = Vec::new();
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let mut message = RuleMessage::default();
                message.header.family = family;
                let message = RouteNetlinkMessage::GetRule(message);

                let listed = rt.dump("list", "routing rules", message, |response| match response {
                    RouteNetlinkMessage::NewRule(rule) => read(&rule),
                    _ => None,
                });
                match listed.await {
                    Ok(rules) => found.extend(rules),
                    // A kernel without policy routing or without IPv6.
                    Err(error) if error.is_unsupported() => {}
                    Err(error) => return Err(error),
                }
            }

            Ok(found)
        })
    }

    pub fn add_network_rule(&mut self, rule: NetworkRule) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::NewRule(rule.message());
        self.request("add routing rule", rule, message, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes a rule, if it exists.
    pub fn delete_network_rule(&mut self, rule: NetworkRule) -> Answer<'_, S, ()> {
        let message = RouteNetlinkMessage::DelRule(rule.message());
        self.delete("delete routing rule", rule, message)
    }
}
