//! A listing as text, like that of `nft list table`.

use std::fmt::{self, Display, Formatter};

use nftables::expr::{
    BinaryOperation, CT, Expression, Fib, JHash, Map, Meta, MetaKey, NamedExpression, Numgen, Payload, Prefix,
};
use nftables::stmt::{self, Counter, Mangle, Match, NAT, Operator, Reject, RejectType, VerdictMap};
use serde::Serialize;
use serde_json::{Value, json};

use super::Listing;
use super::rule::{ExtensionKind, OtherStatement, Rule, Statement};
use super::set::{Details, Element, MapValue, Set};

impl Display for Listing {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "table {} {} {{",
            json_text(&self.table.family),
            self.table.name
        )?;
        if let Some(comment) = &self.table.comment {
            writeln!(f, "\tcomment \"{comment}\"")?;
        }

        for set in &self.sets {
            write!(f, "\n{set}")?;
        }

        for chain in &self.chains {
            writeln!(f, "\n\tchain {} {{", chain.name)?;
            if let Some(kind) = &chain._type
                && let Some(hook) = &chain.hook
                && let Some(priority) = chain.prio
                && let Some(policy) = &chain.policy
            {
                let kind = json_text(kind);
                let hook = json_text(hook);
                let policy = json_text(policy);
                writeln!(
                    f,
                    "\t\ttype {kind} hook {hook} priority {priority}; policy {policy};"
                )?;
            }
            for rule in self.rules.iter().filter(|rule| rule.chain == chain.name) {
                writeln!(f, "\t\t{rule}")?;
            }
            writeln!(f, "\t}}")?;
        }

        writeln!(f, "}}")
    }
}

impl Display for Set {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let kind = if self.map.is_some() { "map" } else { "set" };
        writeln!(f, "\t{kind} {} {{", self.name)?;

        match (&self.type_of, &self.map) {
            (Some(of), _) => writeln!(f, "\t\ttypeof {of}")?,
            (None, Some(data)) => writeln!(f, "\t\ttype {} : {data}", expression(&self.key))?,
            (None, None) => writeln!(f, "\t\ttype {}", expression(&self.key))?,
        }

        if let Some(size) = self.size {
            writeln!(f, "\t\tsize {size}")?;
        }
        if !self.flags.is_empty() {
            writeln!(f, "\t\tflags {}", self.flags.join(","))?;
        }
        if let Some(comment) = &self.comment {
            writeln!(f, "\t\tcomment {comment:?}")?;
        }

        if !self.elements.is_empty() {
            writeln!(f, "\t\telements = {{")?;
            for element in &self.elements {
                writeln!(f, "\t\t\t{element},")?;
            }
            writeln!(f, "\t\t}}")?;
        }

        writeln!(f, "\t}}")
    }
}

impl Display for Element {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain(key) => f.write_str(&expression(key)),
            Self::Detailed { elem } => elem.fmt(f),
            Self::Mapped(key, MapValue::Data(value)) => write!(f, "{key} : {}", expression(value)),
            Self::Mapped(key, MapValue::Verdict(verdict)) => write!(f, "{key} : {}", statement(verdict)),
        }
    }
}

impl Display for Details {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&expression(&self.val))?;
        if let Some(seconds) = self.timeout {
            write!(f, " timeout {seconds}s")?;
        }
        if let Some(seconds) = self.expires {
            write!(f, " expires {seconds}s")?;
        }
        if let Some(comment) = &self.comment {
            write!(f, " comment {comment:?}")?;
        }
        Ok(())
    }
}

impl Display for Rule {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let statements: Vec<String> = self.expr.iter().map(Statement::to_string).collect();
        f.write_str(&statements.join(" "))?;
        if let Some(comment) = &self.comment {
            write!(f, " comment {comment:?}")?;
        }
        Ok(())
    }
}

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Known(known) => f.write_str(&statement(known)),
            Self::Other(OtherStatement::Match { op, left, right }) => {
                write!(f, "{} {op} {}", expression(left), expression(right))
            }
            Self::Other(OtherStatement::Masquerade { flags }) => write!(f, "masquerade {flags}"),
            Self::Other(OtherStatement::Set { op, elem, set }) => write!(f, "{op} {set} {{ {elem} }}"),
            Self::Other(OtherStatement::Map { op, elem, data, map }) => {
                write!(f, "{op} {map} {{ {elem} : {} }}", expression(data))
            }
            Self::Other(OtherStatement::Xt { kind, name }) => match kind {
                ExtensionKind::Match => write!(f, "xt match {}", json!(name)),
                ExtensionKind::Target => write!(f, "xt target {}", json!(name)),
                ExtensionKind::Expression => write!(f, "({} expression)", json_text(name)),
            },
        }
    }
}

/// The value of an enumeration or number in nft's JSON.
fn json_text(value: &impl Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(Value::String(text)) => text,
        Ok(other) => other.to_string(),
        Err(_) => String::new(),
    }
}

fn statement(statement: &stmt::Statement<'_>) -> String {
    use stmt::Statement as S;
    match statement {
        S::Accept(_) => "accept".to_string(),
        S::Drop(_) => "drop".to_string(),
        S::Return(_) => "return".to_string(),
        S::Jump(to) => format!("jump {}", to.target),
        S::Goto(to) => format!("goto {}", to.target),
        S::Match(Match { left, right, op }) => {
            let left_text = expression(left);
            let mut right_text = expression(right);
            if let Expression::Named(NamedExpression::Meta(Meta {
                key: MetaKey::Iifname | MetaKey::Oifname,
            })) = left
            {
                right_text = format!("\"{right_text}\"");
            }

            match op {
                // `nft` omits `==`, unless the left operand is masked.
                Operator::EQ if !matches!(left, Expression::BinaryOperation(_)) => {
                    format!("{left_text} {right_text}")
                }
                Operator::IN => format!("{left_text} {right_text}"),
                op => format!("{left_text} {} {right_text}", json_text(op)),
            }
        }
        S::Mangle(Mangle { key, value }) => format!("{} set {}", expression(key), expression(value)),
        S::VerdictMap(VerdictMap { key, data }) => format!("{} vmap {}", expression(key), expression(data)),
        S::DNAT(Some(nat)) => format!("dnat {}", nat_text(nat)),
        S::SNAT(Some(nat)) => format!("snat {}", nat_text(nat)),
        S::Masquerade(_) => "masquerade".to_string(),
        S::Redirect(_) => "redirect".to_string(),
        S::Reject(Some(Reject {
            _type: Some(RejectType::TCPReset),
            ..
        })) => "reject with tcp reset".to_string(),
        S::Reject(_) => "reject".to_string(),
        S::Counter(Counter::Anonymous(Some(counter))) => {
            let packets = counter.packets.unwrap_or_default();
            let bytes = counter.bytes.unwrap_or_default();
            format!("counter packets {packets} bytes {bytes}")
        }
        // `rule.rs` produces no other variants.
        other => json_text(other),
    }
}

fn nat_text(nat: &NAT<'_>) -> String {
    let family = nat.family.as_ref().map(json_text).unwrap_or_default();
    let address = nat.addr.as_ref().map(expression).unwrap_or_default();
    let port = nat.port.as_ref().map(|port| format!(":{}", expression(port)));
    format!("{family} to {address}{}", port.unwrap_or_default())
}

fn joined(fields: &[Expression<'_>]) -> String {
    fields.iter().map(expression).collect::<Vec<_>>().join(" . ")
}

fn expression(value: &Expression<'_>) -> String {
    let named = match value {
        Expression::Named(named) => named,
        Expression::List(fields) => return joined(fields),
        Expression::Range(range) => return range.range.each_ref().map(expression).join("-"),
        Expression::BinaryOperation(operation) => match &**operation {
            BinaryOperation::AND(left, right) => {
                return format!("{} & {}", expression(left), expression(right));
            }
            other => return json_text(other),
        },
        other => return json_text(other),
    };

    match named {
        NamedExpression::Concat(fields) => joined(fields),
        NamedExpression::Map(map) => {
            let Map { key, data } = &**map;
            format!("{} map {}", expression(key), expression(data))
        }
        NamedExpression::Prefix(Prefix { addr, len }) => format!("{}/{len}", expression(addr)),
        NamedExpression::Payload(Payload::PayloadField(of)) => format!("{} {}", of.protocol, of.field),
        NamedExpression::Payload(Payload::PayloadRaw(of)) => {
            format!("@{},{},{}", json_text(&of.base), of.offset, of.len)
        }
        NamedExpression::Meta(Meta { key }) => match key {
            MetaKey::Iif | MetaKey::Oif | MetaKey::Iifname | MetaKey::Oifname => json_text(key),
            other => format!("meta {}", json_text(other)),
        },
        NamedExpression::CT(CT { key, dir, .. }) => match dir {
            Some(direction) => format!("ct {} {key}", json_text(direction)),
            None => format!("ct {key}"),
        },
        NamedExpression::Fib(Fib { result, flags }) => {
            let flags: Vec<String> = flags.iter().map(json_text).collect();
            format!("fib {} {}", flags.join(" . "), json_text(result))
        }
        NamedExpression::Numgen(Numgen { mode, ng_mod, offset }) => {
            format!("numgen {} mod {ng_mod}{}", json_text(mode), offset_text(*offset))
        }
        NamedExpression::JHash(JHash {
            hash_mod,
            offset,
            expr,
            seed,
        }) => {
            let seed = seed.map(|seed| format!(" seed 0x{seed:x}")).unwrap_or_default();
            format!(
                "jhash {} mod {hash_mod}{seed}{}",
                expression(expr),
                offset_text(*offset)
            )
        }
        // `rule.rs` produces no other variants.
        other => json_text(other),
    }
}

fn offset_text(offset: Option<u32>) -> String {
    match offset {
        None | Some(0) => String::new(),
        Some(offset) => format!(" offset {offset}"),
    }
}
