//! Finds firewalls that refuse incoming TCP connections unless a rule allows them.
//!
//! Rules can accept a port in many ways, and those of iptables cannot be read here, so a result is only a
//! suspicion.

use svcnet_netlink::nft::{self, Family, Hook, NfFamily, Socket, Table};

use crate::filter_table::{builtin_hook, is_iptables_filter};
use crate::trace::legacy_policies;
use crate::{Error, Leftover, Owner};

#[derive(Debug, Clone, PartialEq, Eq)]
enum Firewall {
    Firewalld,
    Ufw,
    /// The program that edits the rules.
    Iptables(&'static str),
    Nftables {
        table: Table,
        chain: String,
    },
}

/// Returns the firewalls that may block these TCP ports, each with the command that opens them.
pub fn closed_ports(ports: &[u16]) -> Result<Vec<Leftover>, Error> {
    let mut firewalls = match nftables_firewalls(ports) {
        // Without nf_tables there are no rules.
        Err(error) if error.is_unsupported() => Vec::new(),
        other => other?,
    };

    for (family, policy) in legacy_policies() {
        if builtin_hook(policy.chain) == Some(Hook::Input) {
            let program = match family {
                Family::Ip => "iptables-legacy",
                Family::Ip6 => "ip6tables-legacy",
            };
            firewalls.push(Firewall::Iptables(program));
        }
    }

    let mut found = Vec::new();
    for firewall in firewalls {
        // ufw has a table for each address family.
        let advice = firewall.advice(ports);
        if !found.contains(&advice) {
            found.push(advice);
        }
    }
    Ok(found)
}

fn nftables_firewalls(ports: &[u16]) -> Result<Vec<Firewall>, nft::Error> {
    let mut socket = Socket::open()?;
    let mut firewalls = Vec::new();
    for table in socket.all_tables()?.into_iter().map(|observed| observed.table) {
        if Owner::of(&table.name) == Owner::Svcnet {
            continue;
        }

        let chains = socket.chains(&table)?;
        for chain in &chains {
            let names = chains.iter().map(|chain| chain.name.as_str());
            let owner = Owner::of_chain(&table.name, &chain.name, names);
            // firewalld rejects packets with a last rule, not with a policy.
            let refuses = chain.drops || owner == Owner::Firewalld;
            if chain.base_hook() != Some(Hook::Input) || !refuses {
                continue;
            }

            let rules: Vec<String> = socket.rules(&table)?.iter().map(|rule| rule.text()).collect();
            if !mention_all(&rules, ports) {
                firewalls.push(Firewall::new(owner, &table, &chain.name));
            }
        }
    }

    Ok(firewalls)
}

fn mention_all(rules: &[String], ports: &[u16]) -> bool {
    let mut numbers = Vec::new();
    for rule in rules.iter().filter(|rule| rule.contains("dport")) {
        let words = rule.split(|c: char| !c.is_ascii_digit());
        numbers.extend(words.filter_map(|word| word.parse::<u16>().ok()));
    }
    ports.iter().all(|port| numbers.contains(port))
}

impl Firewall {
    fn new(owner: Owner, table: &Table, chain: &str) -> Self {
        match owner {
            Owner::Firewalld => Self::Firewalld,
            Owner::Ufw => Self::Ufw,
            _ if !is_iptables_filter(table) => Self::Nftables {
                table: table.clone(),
                chain: chain.to_string(),
            },
            _ if table.family == NfFamily::IP6 => Self::Iptables("ip6tables"),
            _ => Self::Iptables("iptables"),
        }
    }

    fn advice(&self, ports: &[u16]) -> Leftover {
        let what = match self {
            Self::Firewalld => "firewalld".to_string(),
            Self::Ufw => "ufw".to_string(),
            Self::Iptables(program) => program.to_string(),
            Self::Nftables { table, .. } => format!("firewall {table}"),
        };

        let mut commands: Vec<String> = ports.iter().map(|port| self.open_command(*port)).collect();
        if *self == Self::Firewalld {
            commands.push("firewall-cmd --reload".to_string());
        }

        let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
        Leftover {
            what,
            breaks: false,
            detail: format!("it may block TCP {}", ports.join(" and ")),
            remedy: commands.join(" && "),
        }
    }

    fn open_command(&self, port: u16) -> String {
        match self {
            Self::Firewalld => format!("firewall-cmd --permanent --add-port={port}/tcp"),
            Self::Ufw => format!("ufw allow {port}/tcp"),
            Self::Iptables(program) => format!("{program} -I INPUT -p tcp --dport {port} -j ACCEPT"),
            Self::Nftables { table, chain } => {
                format!("nft insert rule {table} {chain} tcp dport {port} accept")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_firewall_gets_its_own_command() {
        for (owner, family, name, expected) in [
            (
                Owner::Firewalld,
                NfFamily::INet,
                "firewalld",
                "firewall-cmd --permanent --add-port=2379/tcp && firewall-cmd --reload",
            ),
            (Owner::Ufw, NfFamily::IP, "filter", "ufw allow 2379/tcp"),
            (
                Owner::Unknown,
                NfFamily::IP6,
                "filter",
                "ip6tables -I INPUT -p tcp --dport 2379 -j ACCEPT",
            ),
            (
                Owner::Unknown,
                NfFamily::INet,
                "filter",
                "nft insert rule inet filter input tcp dport 2379 accept",
            ),
        ] {
            let table = Table {
                family,
                name: name.to_string().into(),
            };
            assert_eq!(
                Firewall::new(owner, &table, "input").advice(&[2379]).remedy,
                expected
            );
        }
    }

    #[test]
    fn a_firewall_must_mention_every_port() {
        for (rule, expected) in [
            ("tcp dport 2379-2380 accept", true),
            ("tcp dport 2379 accept", false),
            ("tcp dport 23790-23800 accept", false),
            ("tcp sport 2379-2380 accept", false),
        ] {
            assert_eq!(
                mention_all(&[rule.to_string()], &[2379, 2380]),
                expected,
                "{rule}"
            );
        }
    }
}
