//! Classifies the expressions of a rule by their kernel names and attributes.

use svcnet_netlink::nft::Attributes;

use super::uapi::*;

#[derive(Clone, Copy)]
pub(super) enum Expression<'a> {
    Compare,
    Range,
    Bitwise,
    ByteOrder,
    Lookup,
    VerdictMap,
    Fib,
    /// A match of iptables.
    Match,
    NumberGenerator,
    Hash,
    Immediate,
    Load(Load),
    Statement(Statement<'a>),
    /// Always matches, and leaves the path of the packet unchanged.
    Passive,
    /// Matches depending on state that is not simulated, such as a rate limit.
    Stateful,
    /// Other loads: TCP options, sockets, routing metrics, IPsec.
    Unknown,
}

/// The source from which an expression loads a register.
#[derive(Clone, Copy)]
pub(super) enum Load {
    Payload,
    Meta,
    Conntrack,
}

/// An expression that gives a verdict, or modifies the packet or a set.
#[derive(Clone, Copy)]
pub(super) enum Statement<'a> {
    Verdict,
    Reject,
    UpdateSet,
    WritePayload,
    WriteMeta,
    WriteConntrack,
    NoTrack,
    Nat,
    Masquerade,
    Redirect,
    /// The name of an expression or an iptables target that is not simulated.
    Unsupported(&'a str),
}

impl<'a> Expression<'a> {
    pub(super) fn parse(name: &'a str, attributes: &'a Attributes<'_>) -> Self {
        match name {
            "cmp" => Self::Compare,
            "range" => Self::Range,
            "bitwise" => Self::Bitwise,
            "byteorder" => Self::ByteOrder,
            "fib" => Self::Fib,
            "match" => Self::Match,
            "numgen" => Self::NumberGenerator,
            "hash" => Self::Hash,
            "counter" | "log" | "last" | "dup" | "flow_offload" => Self::Passive,
            "limit" | "quota" | "connlimit" | "objref" => Self::Stateful,

            // These give a verdict if their destination is the verdict register.
            "lookup" if attributes.number(NFTA_LOOKUP_DREG) == Some(NFT_REG_VERDICT) => Self::VerdictMap,
            "lookup" => Self::Lookup,
            "immediate" if attributes.number(NFTA_IMMEDIATE_DREG) == Some(NFT_REG_VERDICT) => {
                Self::Statement(Statement::Verdict)
            }
            "immediate" => Self::Immediate,

            // These write if they have a source register.
            "payload" if attributes.number(NFTA_PAYLOAD_SREG).is_some() => {
                Self::Statement(Statement::WritePayload)
            }
            "payload" => Self::Load(Load::Payload),
            "meta" if attributes.number(NFTA_META_SREG).is_some() => Self::Statement(Statement::WriteMeta),
            "meta" => Self::Load(Load::Meta),
            "ct" if attributes.number(NFTA_CT_SREG).is_some() => Self::Statement(Statement::WriteConntrack),
            "ct" => Self::Load(Load::Conntrack),

            "reject" => Self::Statement(Statement::Reject),
            "dynset" => Self::Statement(Statement::UpdateSet),
            "notrack" => Self::Statement(Statement::NoTrack),
            "nat" => Self::Statement(Statement::Nat),
            "masq" => Self::Statement(Statement::Masquerade),
            "redir" => Self::Statement(Statement::Redirect),
            "queue" | "tproxy" | "synproxy" | "fwd" => Self::Statement(Statement::Unsupported(name)),
            "target" => Self::parse_target(attributes.text(NFTA_TARGET_NAME).unwrap_or(name)),
            _ => Self::Unknown,
        }
    }

    /// Classifies a target of iptables.
    fn parse_target(name: &'a str) -> Self {
        match name {
            "LOG" | "NFLOG" | "TCPMSS" | "TRACE" | "CHECKSUM" | "AUDIT" => Self::Passive,
            "REJECT" => Self::Statement(Statement::Reject),
            "MASQUERADE" => Self::Statement(Statement::Masquerade),
            _ => Self::Statement(Statement::Unsupported(name)),
        }
    }

    /// Whether the expression can change the path of the packet.
    pub(super) fn has_effect(self) -> bool {
        match self {
            Self::Statement(Statement::UpdateSet) => false,
            Self::Statement(_) | Self::VerdictMap => true,
            _ => false,
        }
    }
}
