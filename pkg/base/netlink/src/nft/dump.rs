//! Reads tables, chains, rules and elements from the kernel.

use netlink_packet_core::NLM_F_DUMP;
use nix::errno::Errno;

use super::batch::{Message, SUBSYSTEM, request};
use super::object::{Family, Hook, NfFamily, Table, Verdict};
use super::socket::{Error, Socket};
use super::uapi::*;
use super::{listing, userdata};
use crate::attr::Reader;

/// A table as observed in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedTable {
    pub table: Table,
    /// Changes when the table is deleted and created again.
    pub handle: u64,
    pub comment: Option<String>,
}

/// A chain as observed in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedChain {
    pub name: String,
    /// Hook number and priority of a base chain.
    pub hook: Option<(u32, i32)>,
    /// Whether its policy is drop.
    pub drops: bool,
}

impl ObservedChain {
    /// The hook of a base chain. Returns `None` for a hook that [`Hook`] does not represent.
    pub fn base_hook(&self) -> Option<Hook> {
        let (number, _priority) = self.hook?;
        let hooks = [
            Hook::Prerouting,
            Hook::Input,
            Hook::Forward,
            Hook::Output,
            Hook::Postrouting,
        ];
        hooks.into_iter().find(|hook| *hook as u32 == number)
    }

    /// The name of a base chain's hook, such as `forward`.
    pub fn hook_name(&self) -> Option<&'static str> {
        let names = ["prerouting", "input", "forward", "output", "postrouting"];
        self.hook
            .map(|(number, _)| names.get(number as usize).copied().unwrap_or("unknown"))
    }
}

/// A rule as observed in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedRule {
    pub(super) family: NfFamily,
    pub chain: String,
    pub handle: u64,
    pub(super) expressions: Vec<u8>,
    pub comment: Option<String>,
}

impl ObservedRule {
    /// The rule as `nft` prints it, without counter and comment. Matches of iptables appear by name only.
    pub fn text(&self) -> String {
        listing::rule_text(self.family, &self.expressions)
    }
}

/// An element borrowed from the socket's buffer, because a set may have too many to copy.
#[derive(Debug, Clone, Copy)]
pub struct ObservedElement<'a> {
    /// The key as registers hold it.
    pub key: &'a [u8],
    /// Last key of a range.
    pub key_end: Option<&'a [u8]>,
    /// The value of a data map.
    pub value: Option<&'a [u8]>,
    verdict: Option<&'a [u8]>,
    pub comment: Option<&'a str>,
    /// Time left until it expires.
    pub expires_ms: Option<u64>,
}

impl<'a> ObservedElement<'a> {
    /// The verdict of a verdict map.
    pub fn verdict(&self) -> Option<Verdict> {
        self.verdict.and_then(Verdict::decode)
    }

    pub(super) fn read(bytes: &'a [u8]) -> Option<Self> {
        let attributes = Reader::new(bytes);
        Some(Self {
            key: attributes.find_nested(NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE)?,
            key_end: attributes.find_nested(NFTA_SET_ELEM_KEY_END, NFTA_DATA_VALUE),
            value: attributes.find_nested(NFTA_SET_ELEM_DATA, NFTA_DATA_VALUE),
            verdict: attributes.find_nested(NFTA_SET_ELEM_DATA, NFTA_DATA_VERDICT),
            comment: attributes
                .find(NFTA_SET_ELEM_USERDATA)
                .and_then(userdata::read_comment),
            expires_ms: attributes.be64(NFTA_SET_ELEM_EXPIRATION),
        })
    }
}

/// The comment in an attribute with user data.
pub(super) fn comment(attributes: &Reader<'_>, kind: u16) -> Option<String> {
    attributes
        .find(kind)
        .and_then(userdata::read_comment)
        .map(str::to_string)
}

impl Socket {
    /// All tables of an address family.
    pub fn tables(&mut self, family: Family) -> Result<Vec<ObservedTable>, Error> {
        self.list_tables(family.number())
    }

    /// The tables of all families and programs.
    pub fn all_tables(&mut self) -> Result<Vec<ObservedTable>, Error> {
        const NFPROTO_UNSPEC: u8 = 0;
        self.list_tables(NFPROTO_UNSPEC)
    }

    fn list_tables(&mut self, protocol: u8) -> Result<Vec<ObservedTable>, Error> {
        self.list(Message::GetTable, protocol, &[], |protocol, attributes| {
            Some(ObservedTable {
                table: Table::read(protocol, attributes.text(NFTA_TABLE_NAME)?)?,
                handle: attributes.be64(NFTA_TABLE_HANDLE)?,
                comment: comment(attributes, NFTA_TABLE_USERDATA),
            })
        })
    }

    pub fn table(&mut self, table: &Table) -> Result<Option<ObservedTable>, Error> {
        let tables = self.list_tables(table.protocol())?;
        Ok(tables.into_iter().find(|observed| observed.table == *table))
    }

    /// The chains of a table; none if it does not exist.
    pub fn chains(&mut self, table: &Table) -> Result<Vec<ObservedChain>, Error> {
        self.list(
            Message::GetChain,
            table.protocol(),
            &[&table.name],
            |_, attributes| {
                let hook = attributes.nested(NFTA_CHAIN_HOOK);
                let number = hook.as_ref().and_then(|hook| hook.be32(NFTA_HOOK_HOOKNUM));
                let priority = hook.and_then(|hook| hook.be32(NFTA_HOOK_PRIORITY));
                Some(ObservedChain {
                    name: attributes.text(NFTA_CHAIN_NAME)?.to_string(),
                    hook: number.zip(priority.map(u32::cast_signed)),
                    drops: attributes.be32(NFTA_CHAIN_POLICY) == Some(NF_DROP),
                })
            },
        )
    }

    /// The rules of a table, in order within each chain; none if it does not exist.
    pub fn rules(&mut self, table: &Table) -> Result<Vec<ObservedRule>, Error> {
        self.rules_in(table, None)
    }

    /// The rules of one chain, or of all.
    pub fn rules_in(&mut self, table: &Table, chain: Option<&str>) -> Result<Vec<ObservedRule>, Error> {
        let names: &[&str] = match chain {
            Some(chain) => &[&table.name, chain],
            None => &[&table.name],
        };

        self.list(Message::GetRule, table.protocol(), names, |_, attributes| {
            Some(ObservedRule {
                family: table.family,
                chain: attributes.text(NFTA_RULE_CHAIN)?.to_string(),
                handle: attributes.be64(NFTA_RULE_HANDLE)?,
                expressions: attributes
                    .find(NFTA_RULE_EXPRESSIONS)
                    .unwrap_or_default()
                    .to_vec(),
                comment: comment(attributes, NFTA_RULE_USERDATA),
            })
        })
    }

    /// The names of a table's sets and maps.
    pub fn sets(&mut self, table: &Table) -> Result<Vec<String>, Error> {
        self.list(
            Message::GetSet,
            table.protocol(),
            &[&table.name],
            |_, attributes| attributes.text(NFTA_SET_NAME).map(str::to_string),
        )
    }

    /// Passes each element of a set to `each`. If a concurrent change interrupts the dump, `restart` is
    /// called and the dump starts over: the elements so far must be discarded.
    pub fn elements(
        &mut self,
        table: &Table,
        set: &str,
        restart: impl FnMut(),
        mut each: impl FnMut(ObservedElement<'_>),
    ) -> Result<(), Error> {
        let kind = SUBSYSTEM | Message::GetSetElem as u16;
        let mut request = request(kind, NLM_F_DUMP, table.protocol(), |w| {
            w.text(NFTA_SET_ELEM_LIST_TABLE, &table.name)
                .text(NFTA_SET_ELEM_LIST_SET, set);
        });

        let what = format!("elements of {table} {set}");
        self.dump(&mut request, &what, restart, |_, body| {
            let Some(list) = Reader::new(body).nested(NFTA_SET_ELEM_LIST_ELEMENTS) else {
                return;
            };
            for element in list.filter_map(|(_, element)| ObservedElement::read(element)) {
                each(element);
            }
        })
    }

    /// The element with exactly that key, as `read` returns it; none if it does not exist.
    pub fn element<T>(
        &mut self,
        table: &Table,
        set: &str,
        key: &[u8],
        read: impl Fn(ObservedElement<'_>) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let kind = SUBSYSTEM | Message::GetSetElem as u16;
        let mut request = request(kind, 0, table.protocol(), |w| {
            w.text(NFTA_SET_ELEM_LIST_TABLE, &table.name)
                .text(NFTA_SET_ELEM_LIST_SET, set);
            w.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |w| {
                w.nest(NFTA_LIST_ELEM, |w| {
                    w.data_value(NFTA_SET_ELEM_KEY, key);
                });
            });
        });

        let response = self.transact(
            &mut request,
            &format!("read an element of {table} {set}"),
            |message| {
                let mut list = Reader::new(message.body.get(4..)?).nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
                let first = list.find_map(|(_, element)| ObservedElement::read(element));
                Some(first.and_then(&read))
            },
        );

        match response {
            // The element, the set or the table does not exist.
            Err(error) if error.errno() == Some(Errno::ENOENT) => Ok(None),
            other => other,
        }
    }
}
