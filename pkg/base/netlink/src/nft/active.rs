//! The active tables, in the form that an interpreter of their rules needs.

use std::collections::BTreeMap;

use super::batch::Message;
use super::dump::ObservedRule;
use super::object::{Table, Verdict};
use super::socket::{Error, Socket};
use super::uapi::*;
use crate::attr::{self, Reader};

const NFPROTO_UNSPEC: u8 = 0;
const NFT_TABLE_F_DORMANT: u32 = 1;

/// A table that is not dormant.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ActiveTable {
    pub table: Table,
    pub base_chains: Vec<BaseChain>,
    /// The length of each set's keys in bytes, by its name.
    pub key_lengths: BTreeMap<String, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BaseChain {
    pub name: String,
    /// `filter`, `nat` or `route`.
    pub kind: String,
    /// The number of the hook, whose meaning depends on the table's family.
    pub hook: u32,
    pub priority: i32,
    /// Whether its policy is drop.
    pub drops: bool,
    /// The links of an ingress or egress chain.
    pub devices: Vec<String>,
}

/// The attributes of an expression, numbered as in `nf_tables.h`.
#[derive(Debug, Clone)]
pub struct Attributes<'a>(Reader<'a>);

impl<'a> Attributes<'a> {
    pub fn number(&self, kind: u16) -> Option<u32> {
        self.0.be32(kind)
    }

    pub fn text(&self, kind: u16) -> Option<&'a str> {
        self.0.text(kind)
    }

    pub fn bytes(&self, kind: u16) -> Option<&'a [u8]> {
        self.0.find(kind)
    }

    /// The constant in a nested `NFTA_DATA_VALUE`.
    pub fn value(&self, kind: u16) -> Option<&'a [u8]> {
        self.0.find_nested(kind, NFTA_DATA_VALUE)
    }

    /// The verdict in a nested `NFTA_DATA_VERDICT`; none for `continue` and `break`.
    pub fn verdict(&self, kind: u16) -> Option<Verdict> {
        Verdict::decode(self.0.find_nested(kind, NFTA_DATA_VERDICT)?)
    }
}

impl ObservedRule {
    /// The name and attributes of each expression, in order.
    pub fn expressions(&self) -> impl Iterator<Item = (&str, Attributes<'_>)> {
        Reader::new(&self.expressions).map(|(_, expression)| {
            let expression = Reader::new(expression);
            let body = Reader::new(expression.find(NFTA_EXPR_DATA).unwrap_or_default());
            let name = expression.text(NFTA_EXPR_NAME).unwrap_or_default();
            (name, Attributes(body))
        })
    }
}

impl Socket {
    /// The tables of all families and programs, except dormant ones.
    pub fn active_tables(&mut self) -> Result<Vec<ActiveTable>, Error> {
        let tables = self.list(Message::GetTable, NFPROTO_UNSPEC, &[], |protocol, table| {
            let flags = table.be32(NFTA_TABLE_FLAGS).unwrap_or_default();
            if flags & NFT_TABLE_F_DORMANT != 0 {
                return None;
            }
            Table::read(protocol, table.text(NFTA_TABLE_NAME)?)
        })?;

        let mut active = Vec::new();
        for table in tables {
            let protocol = table.protocol();
            let names = [&*table.name];
            let base_chains = self.list(Message::GetChain, protocol, &names, |_, chain| base_chain(chain))?;

            let sets = self.list(Message::GetSet, protocol, &names, |_, set| {
                let length = usize::try_from(set.be32(NFTA_SET_KEY_LEN)?).ok()?;
                Some((set.text(NFTA_SET_NAME)?.to_string(), length))
            });
            let key_lengths = match sets {
                Ok(sets) => sets.into_iter().collect(),
                // The table was deleted meanwhile.
                Err(error) if error.errno() == Some(nix::errno::Errno::ENOENT) => continue,
                Err(error) => return Err(error),
            };

            active.push(ActiveTable {
                table,
                base_chains,
                key_lengths,
            });
        }

        Ok(active)
    }
}

fn base_chain(chain: &Reader<'_>) -> Option<BaseChain> {
    let hook = chain.nested(NFTA_CHAIN_HOOK)?;

    let mut devices = Vec::new();
    if let Some(listed) = hook.nested(NFTA_HOOK_DEVS) {
        devices.extend(listed.map(|(_, name)| attr::text(name).to_string()));
    }
    if let Some(name) = hook.text(NFTA_HOOK_DEV) {
        devices.push(name.to_string());
    }

    Some(BaseChain {
        name: chain.text(NFTA_CHAIN_NAME)?.to_string(),
        kind: chain.text(NFTA_CHAIN_TYPE).unwrap_or("filter").to_string(),
        hook: hook.be32(NFTA_HOOK_HOOKNUM)?,
        priority: hook.be32(NFTA_HOOK_PRIORITY)?.cast_signed(),
        drops: chain.be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
        devices,
    })
}
