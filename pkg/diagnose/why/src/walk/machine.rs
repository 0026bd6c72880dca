//! An interpreter for the expressions of nf_tables.
//!
//! Each byte of a register is either known or not: the simulated packet has no TTL, no link-layer header and
//! no owner, and rate limits have no state. A comparison with unknown bytes makes its rule uncertain. If such
//! a rule reaches a statement with an effect, the caller's `choices` decide whether it matches, so that the
//! caller can try both.

mod expression;
mod loads;
mod statements;
mod uapi;

use anyhow::{Context as _, bail};
use svcnet_netlink::nft::{ActiveTable, Attributes, BaseChain, Decision, ObservedRule, Verdict};

use self::expression::Expression;
use self::uapi::*;
use super::hooks::{Rules, Skb};
use super::routing::Routing;
use super::{NamespaceState, Options, Packet};

/// The verdict register and 16 registers of 4 bytes.
const REGISTER_BYTES: usize = 80;
/// `NFT_JUMP_STACK_SIZE`
const DEPTH_MAX: usize = 16;

type Bytes = Vec<Option<u8>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Accept,
    Drop { chain: String, by: Decision },
}

/// One path through a base chain.
pub(super) struct Evaluation {
    pub(super) outcome: Outcome,
    pub(super) skb: Skb,
    pub(super) state: NamespaceState,
    /// Whether each uncertain rule was taken to match: the given choices, then `false`.
    pub(super) choices: Vec<bool>,
    /// The first uncertain rule.
    pub(super) uncertain: Option<String>,
}

/// The result of an expression.
enum Step {
    Next,
    /// The rule may or may not match.
    Uncertain,
    /// The rule does not match.
    Break,
    Verdict(Verdict),
}

impl From<Option<bool>> for Step {
    fn from(matches: Option<bool>) -> Self {
        match matches {
            Some(true) => Self::Next,
            Some(false) => Self::Break,
            None => Self::Uncertain,
        }
    }
}

pub(super) struct Interpreter<'a> {
    table: &'a ActiveTable,
    rules: &'a mut Rules,
    routing: &'a mut Routing,
    options: &'a Options,
    registers: [Option<u8>; REGISTER_BYTES],
    choices_made: usize,
}

impl<'a> Interpreter<'a> {
    pub(super) fn new(
        table: &'a ActiveTable,
        rules: &'a mut Rules,
        routing: &'a mut Routing,
        options: &'a Options,
    ) -> Self {
        Self {
            table,
            rules,
            routing,
            options,
            registers: [None; REGISTER_BYTES],
            choices_made: 0,
        }
    }

    pub(super) fn run(
        &mut self,
        base: &BaseChain,
        skb: Skb,
        state: NamespaceState,
        choices: Vec<bool>,
    ) -> anyhow::Result<Evaluation> {
        let mut evaluation = Evaluation {
            outcome: Outcome::Accept,
            skb,
            state,
            choices,
            uncertain: None,
        };

        evaluation.outcome = match self.run_chain(&base.name, &mut evaluation, 0)? {
            Some(outcome) => outcome,
            None if base.drops => Outcome::Drop {
                chain: base.name.clone(),
                by: Decision::Policy,
            },
            None => Outcome::Accept,
        };
        Ok(evaluation)
    }

    /// Runs a chain. Returns `None` if the packet returns from it.
    fn run_chain(
        &mut self,
        name: &str,
        evaluation: &mut Evaluation,
        depth: usize,
    ) -> anyhow::Result<Option<Outcome>> {
        if depth > DEPTH_MAX {
            bail!("the chains of {} are nested too deeply", self.table.table);
        }

        for rule in self.rules.of(&self.table.table, name)?.iter() {
            let verdict = self.run_rule(rule, evaluation);
            match verdict.with_context(|| format!("{} {name}: `{}`", self.table.table, rule.text()))? {
                None => {}
                Some(Verdict::Accept) => return Ok(Some(Outcome::Accept)),
                Some(Verdict::Drop) => {
                    return Ok(Some(Outcome::Drop {
                        chain: name.to_string(),
                        by: Decision::Rule(rule.handle),
                    }));
                }
                Some(Verdict::Return) => return Ok(None),
                Some(Verdict::Goto(next)) => return self.run_chain(&next, evaluation, depth + 1),
                Some(Verdict::Jump(next)) => {
                    if let Some(outcome) = self.run_chain(&next, evaluation, depth + 1)? {
                        return Ok(Some(outcome));
                    }
                }
            }
        }

        Ok(None)
    }

    fn run_rule(
        &mut self,
        rule: &ObservedRule,
        evaluation: &mut Evaluation,
    ) -> anyhow::Result<Option<Verdict>> {
        let mut is_certain = true;
        for (name, attributes) in rule.expressions() {
            let expression = Expression::parse(name, &attributes);
            if !is_certain && expression.has_effect() {
                if !self.assume_match(rule, evaluation) {
                    return Ok(None);
                }
                is_certain = true;
            }

            match self.evaluate_expression(expression, name, &attributes, evaluation)? {
                Step::Next => {}
                Step::Uncertain => is_certain = false,
                Step::Break => return Ok(None),
                Step::Verdict(verdict) => return Ok(Some(verdict)),
            }
        }

        Ok(None)
    }

    fn assume_match(&mut self, rule: &ObservedRule, evaluation: &mut Evaluation) -> bool {
        evaluation
            .uncertain
            .get_or_insert_with(|| format!("the rule `{}` in its chain {}", rule.text(), rule.chain));
        if evaluation.choices.len() == self.choices_made {
            evaluation.choices.push(false);
        }
        self.choices_made += 1;
        evaluation.choices[self.choices_made - 1]
    }

    fn evaluate_expression(
        &mut self,
        expression: Expression<'_>,
        name: &str,
        attributes: &Attributes<'_>,
        evaluation: &mut Evaluation,
    ) -> anyhow::Result<Step> {
        let step = match expression {
            Expression::Compare => self.compare(attributes),
            Expression::Range => self.range(attributes),
            Expression::Bitwise => self.bitwise(attributes),
            Expression::ByteOrder => self.byte_order(attributes),
            Expression::Lookup | Expression::VerdictMap => return self.lookup(attributes, evaluation),
            Expression::Fib => return self.fib(attributes, &evaluation.skb),
            Expression::Match => {
                return Ok(super::xtables::matches(attributes, &evaluation.skb, self.routing).into());
            }
            Expression::NumberGenerator => {
                self.load_endpoint_selector(attributes, NFTA_NG_DREG, NFTA_NG_OFFSET)
            }
            Expression::Hash => self.load_endpoint_selector(attributes, NFTA_HASH_DREG, NFTA_HASH_OFFSET),
            Expression::Passive => Some(Step::Next),
            Expression::Stateful => Some(Step::Uncertain),
            Expression::Statement(statement) => {
                return self.execute_statement(statement, attributes, evaluation);
            }
            Expression::Immediate => {
                let value = attributes.value(NFTA_IMMEDIATE_DATA).unwrap_or_default();
                self.store_known(attributes.number(NFTA_IMMEDIATE_DREG), value)
            }
            Expression::Load(source) => self.load(source, attributes, &evaluation.skb),
            Expression::Unknown => {
                self.registers = [None; REGISTER_BYTES];
                Some(Step::Uncertain)
            }
        };
        step.with_context(|| format!("the expression {name} has an unknown form"))
    }

    fn read(&self, register: Option<u32>, length: usize) -> Option<Bytes> {
        let start = register.and_then(offset)?;
        let end = start.checked_add(length)?;
        let bytes = self.registers.get(start..end)?;
        Some(bytes.to_vec())
    }

    /// Fills the last register with zeros, as the kernel does.
    fn store(&mut self, register: Option<u32>, bytes: &[Option<u8>]) -> Option<Step> {
        let start = register.and_then(offset)?;
        let end = (start + bytes.len().next_multiple_of(4)).min(REGISTER_BYTES);
        for (index, byte) in self.registers.get_mut(start..end)?.iter_mut().enumerate() {
            *byte = bytes.get(index).copied().unwrap_or(Some(0));
        }
        Some(Step::Next)
    }

    fn store_known(&mut self, register: Option<u32>, bytes: &[u8]) -> Option<Step> {
        self.store(register, &known(bytes))
    }

    fn compare(&self, attributes: &Attributes<'_>) -> Option<Step> {
        let constant = attributes.value(NFTA_CMP_DATA)?;
        let value = self.read(attributes.number(NFTA_CMP_SREG), constant.len())?;
        let differs = value
            .iter()
            .zip(constant)
            .any(|(byte, expected)| byte.is_some_and(|byte| byte != *expected));
        let order = all_known(&value).map(|value| value.as_slice().cmp(constant));

        let matches = match attributes.number(NFTA_CMP_OP)? {
            NFT_CMP_EQ if differs => Some(false),
            NFT_CMP_NEQ if differs => Some(true),
            NFT_CMP_EQ => order.map(|order| order.is_eq()),
            NFT_CMP_NEQ => order.map(|order| order.is_ne()),
            NFT_CMP_LT => order.map(|order| order.is_lt()),
            NFT_CMP_LTE => order.map(|order| order.is_le()),
            NFT_CMP_GT => order.map(|order| order.is_gt()),
            _ => order.map(|order| order.is_ge()),
        };
        Some(matches.into())
    }

    fn range(&self, attributes: &Attributes<'_>) -> Option<Step> {
        let first = attributes.value(NFTA_RANGE_FROM_DATA)?;
        let last = attributes.value(NFTA_RANGE_TO_DATA)?;
        let is_inverted = attributes.number(NFTA_RANGE_OP)? == NFT_RANGE_NEQ;

        let bytes = self.read(attributes.number(NFTA_RANGE_SREG), first.len())?;
        let value = all_known(&bytes);
        let matches = value.map(|value| (first..=last).contains(&value.as_slice()) != is_inverted);
        Some(matches.into())
    }

    fn bitwise(&mut self, attributes: &Attributes<'_>) -> Option<Step> {
        let length = attributes.number(NFTA_BITWISE_LEN)? as usize;
        let mut value = self.read(attributes.number(NFTA_BITWISE_SREG), length)?;

        match attributes
            .value(NFTA_BITWISE_MASK)
            .zip(attributes.value(NFTA_BITWISE_XOR))
        {
            Some((mask, xor)) => {
                for ((byte, mask), xor) in value.iter_mut().zip(mask).zip(xor) {
                    *byte = match *byte {
                        Some(byte) => Some((byte & mask) ^ xor),
                        // The mask clears the unknown bits.
                        None if *mask == 0 => Some(*xor),
                        None => None,
                    };
                }
            }
            // Shifts, and operations on two registers.
            None => value.fill(None),
        }

        self.store(attributes.number(NFTA_BITWISE_DREG), &value)
    }

    fn byte_order(&mut self, attributes: &Attributes<'_>) -> Option<Step> {
        let length = attributes.number(NFTA_BYTEORDER_LEN)? as usize;
        let mut value = self.read(attributes.number(NFTA_BYTEORDER_SREG), length)?;

        if cfg!(target_endian = "little") {
            let size = attributes.number(NFTA_BYTEORDER_SIZE).filter(|size| *size > 0)?;
            value.chunks_mut(size as usize).for_each(<[_]>::reverse);
        }
        self.store(attributes.number(NFTA_BYTEORDER_DREG), &value)
    }

    /// A random number or a hash. In svcnet's proxy it only selects an endpoint, which [`Options::endpoint`]
    /// replaces.
    fn load_endpoint_selector(
        &mut self,
        attributes: &Attributes<'_>,
        register: u16,
        offset: u16,
    ) -> Option<Step> {
        let first = attributes.number(offset).unwrap_or_default().to_ne_bytes();
        let value = if self.is_proxy() {
            known(&first)
        } else {
            vec![None; 4]
        };
        self.store(attributes.number(register), &value)
    }

    fn is_proxy(&self) -> bool {
        self.table.table.name == "svcnet"
    }

    /// The name of a set within [`NamespaceState`], and the key in the register if it is known.
    fn set_key(&self, set: &str, register: Option<u32>) -> anyhow::Result<(String, Option<Vec<u8>>)> {
        let key = self
            .table
            .key_lengths
            .get(set)
            .and_then(|length| self.read(register, *length))
            .with_context(|| format!("the set {set} has just changed"))?;
        Ok((format!("{} {set}", self.table.table), all_known(&key)))
    }

    fn lookup(&mut self, attributes: &Attributes<'_>, evaluation: &Evaluation) -> anyhow::Result<Step> {
        let set = attributes.text(NFTA_LOOKUP_SET).unwrap_or_default();
        let destination = attributes.number(NFTA_LOOKUP_DREG);
        let is_inverted = attributes.number(NFTA_LOOKUP_FLAGS).unwrap_or_default() & NFT_LOOKUP_F_INV != 0;
        let (name, Some(key)) = self.set_key(set, attributes.number(NFTA_LOOKUP_SREG))? else {
            if destination == Some(NFT_REG_VERDICT) {
                bail!("the key for the verdict map {set} is not known in advance");
            }
            self.store(destination, &[None; 16]);
            return Ok(Step::Uncertain);
        };

        let latest_change = evaluation
            .state
            .elements
            .iter()
            .rfind(|change| change.set == name && change.key == key);
        if let Some(change) = latest_change {
            return Ok(Some(change.is_present != is_inverted).into());
        }

        let element = self
            .rules
            .socket
            .element(&self.table.table, set, &key, |element| {
                Some((element.value.map(<[u8]>::to_vec), element.verdict()))
            })?;

        Ok(match element {
            Some((_, Some(verdict))) if destination.is_some() => Step::Verdict(verdict),
            Some((Some(value), _)) if destination.is_some() => {
                self.store_known(destination, &value);
                Step::Next
            }
            element => Some(element.is_some() != is_inverted).into(),
        })
    }
}

/// The position of a register. Numbers 1 to 4 are the older registers of 16 bytes.
fn offset(register: u32) -> Option<usize> {
    match register as usize {
        number @ 1..=4 => Some(number * 16),
        number @ 8..=23 => Some((number - 4) * 4),
        _ => None,
    }
}

fn known(bytes: &[u8]) -> Bytes {
    bytes.iter().copied().map(Some).collect()
}

fn all_known(bytes: &[Option<u8>]) -> Option<Vec<u8>> {
    bytes.iter().copied().collect()
}

fn octets(address: std::net::IpAddr) -> Vec<u8> {
    match address {
        std::net::IpAddr::V4(address) => address.octets().to_vec(),
        std::net::IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The offsets of the addresses in an IP header, and their length, in bytes.
struct AddressFields {
    source: usize,
    destination: usize,
    length: usize,
}

fn address_fields(packet: &Packet) -> AddressFields {
    if packet.to.is_ipv6() {
        AddressFields {
            source: 8,
            destination: 24,
            length: 16,
        }
    } else {
        AddressFields {
            source: 12,
            destination: 16,
            length: 4,
        }
    }
}
