//! The difference between desired and observed tables.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use svcnet_netlink::nft::{Change, Contents, Family};

use super::{Frontend, Target, table};

/// Our tables by family. A table that exists but differs from its declaration has no contents.
pub type Observed = BTreeMap<Family, Option<Contents>>;

/// What to do with tables that hold no ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EmptyTables {
    /// Keep them: creating a table takes longer than the rest of ADD, and another port is often added soon.
    Keep,
    Remove,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    MakeTable,
    RemoveTable,
    Change(Change),
}

/// Operations of one transaction, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan(pub Vec<(Family, Operation)>);

impl Plan {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The operations that turn the observed tables into the desired ones, and the resulting state.
pub fn plan(
    desired: &BTreeMap<Family, Contents>,
    observed: &Observed,
    empty: EmptyTables,
) -> (Plan, Observed) {
    let mut ops = Vec::new();
    let mut after: Observed = desired
        .iter()
        .map(|(family, contents)| (*family, Some(contents.clone())))
        .collect();

    for family in [Family::Ip, Family::Ip6] {
        let no_contents = Contents::default();
        let desired_contents = desired.get(&family).unwrap_or(&no_contents);
        let current = observed.get(&family);
        if desired.contains_key(&family) && !matches!(current, Some(Some(_))) {
            ops.push((family, Operation::MakeTable));
        }

        // Ports are deleted one by one even if the table is deleted, because the plan must show which flows
        // to delete.
        let changes = desired_contents.changes_from(current.and_then(Option::as_ref).unwrap_or(&no_contents));
        for change in changes {
            ops.push((family, Operation::Change(change)));
        }

        if let Some(current) = current
            && !desired.contains_key(&family)
        {
            match empty {
                EmptyTables::Keep => {
                    // A table that differs from its declaration still has unknown contents.
                    let contents = if current.is_some() {
                        Some(no_contents)
                    } else {
                        None
                    };
                    after.insert(family, contents);
                }
                EmptyTables::Remove => ops.push((family, Operation::RemoveTable)),
            }
        }
    }

    (Plan(ops), after)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (family, op) in &self.0 {
            match op {
                Operation::MakeTable => writeln!(f, "{family} create table")?,
                Operation::RemoveTable => writeln!(f, "{family} delete table")?,
                Operation::Change(Change::Delete(element)) => {
                    writeln!(f, "{family} - {}", table::element_text(*family, element))?
                }
                Operation::Change(Change::Add(element, value)) => {
                    write!(f, "{family} + {}", table::element_text(*family, element))?;
                    match Target::read(*family, value) {
                        Some(target) => writeln!(f, " : {target}")?,
                        None => writeln!(f)?,
                    }
                }
            }
        }
        Ok(())
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V6(ip)) => write!(f, "[{ip}]:")?,
            Some(ip) => write!(f, "{ip}:")?,
            None => f.write_str("*:")?,
        }
        write!(f, "{}/{}", self.port, self.protocol)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        std::net::SocketAddr::new(self.address, self.port).fmt(f)
    }
}
