//! Records and answers.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::name::Name;

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RecordType(pub u16);

macro_rules! types {
    ($($name:ident = $number:literal),*) => {
        impl RecordType {
            $(#[doc = stringify!($name)] pub const $name: Self = Self($number);)*

            /// The type's mnemonic; `None` for types that this server does not know.
            pub fn mnemonic(self) -> Option<&'static str> {
                match self {
                    $(Self::$name => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

types!(
    A = 1,
    NS = 2,
    CNAME = 5,
    SOA = 6,
    PTR = 12,
    HINFO = 13,
    MX = 15,
    TXT = 16,
    AAAA = 28,
    SRV = 33,
    NAPTR = 35,
    DNAME = 39,
    OPT = 41,
    DS = 43,
    RRSIG = 46,
    DNSKEY = 48,
    SVCB = 64,
    HTTPS = 65,
    TSIG = 250,
    IXFR = 251,
    AXFR = 252,
    ANY = 255,
    CAA = 257
);

impl fmt::Display for RecordType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.mnemonic() {
            Some(name) => f.write_str(name),
            None => write!(f, "TYPE{}", self.0),
        }
    }
}

impl fmt::Debug for RecordType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Rcode {
    NoError = 0,
    FormErr = 1,
    ServFail = 2,
    NxDomain = 3,
    NotImp = 4,
    Refused = 5,
    /// Unsupported EDNS version. An extended code: the OPT record holds its upper bits.
    BadVers = 16,
}

impl Rcode {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoError => "NOERROR",
            Self::FormErr => "FORMERR",
            Self::ServFail => "SERVFAIL",
            Self::NxDomain => "NXDOMAIN",
            Self::NotImp => "NOTIMP",
            Self::Refused => "REFUSED",
            Self::BadVers => "BADVERS",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Soa {
    pub zone: Name,
    pub server: Name,
    pub mailbox: Name,
    pub serial: u32,
    /// TTL of negative answers, in seconds.
    pub minimum: u32,
}

impl Soa {
    /// Refresh, retry and expire, which concern only secondary servers. CoreDNS's values.
    pub(crate) const TIMES: [u32; 3] = [7200, 1800, 86400];
}

/// The name that a record belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owner {
    /// The queried name, in the client's letter case.
    Question,
    Name(Name),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    A(Ipv4Addr),
    Aaaa(Ipv6Addr),
    Cname(Name),
    Ptr(Name),
    Ns(Name),
    Srv {
        /// The weight relative to the other records, which all have priority 0.
        weight: u16,
        port: u16,
        target: Name,
    },
    /// A text of at most 255 bytes.
    Txt(&'static str),
    Soa(Arc<Soa>),
}

impl Data {
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::A(_) => RecordType::A,
            Self::Aaaa(_) => RecordType::AAAA,
            Self::Cname(_) => RecordType::CNAME,
            Self::Ptr(_) => RecordType::PTR,
            Self::Ns(_) => RecordType::NS,
            Self::Srv { .. } => RecordType::SRV,
            Self::Txt(_) => RecordType::TXT,
            Self::Soa(_) => RecordType::SOA,
        }
    }
}

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::A(ip) => write!(f, "A {ip}"),
            Self::Aaaa(ip) => write!(f, "AAAA {ip}"),
            Self::Cname(name) => write!(f, "CNAME {name}"),
            Self::Ptr(name) => write!(f, "PTR {name}"),
            Self::Ns(name) => write!(f, "NS {name}"),
            Self::Srv { weight, port, target } => write!(f, "SRV 0 {weight} {port} {target}"),
            Self::Txt(text) => write!(f, "TXT {text:?}"),
            Self::Soa(soa) => {
                let [refresh, retry, expire] = Soa::TIMES;
                let Soa {
                    server,
                    mailbox,
                    serial,
                    minimum,
                    ..
                } = &**soa;
                write!(
                    f,
                    "SOA {server} {mailbox} {serial} {refresh} {retry} {expire} {minimum}"
                )
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub owner: Owner,
    /// The TTL in seconds.
    pub ttl: u32,
    pub data: Data,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    pub rcode: Rcode,
    /// Whether the name is in the cluster zone.
    pub authoritative: bool,
    pub records: Vec<Record>,
    /// The SOA of a negative answer.
    pub authority: Vec<Record>,
    /// Addresses that the client would query next.
    pub additional: Vec<Record>,
}

impl Answer {
    pub fn empty(rcode: Rcode, authoritative: bool) -> Self {
        Self {
            rcode,
            authoritative,
            records: Vec::new(),
            authority: Vec::new(),
            additional: Vec::new(),
        }
    }
}

impl fmt::Display for Answer {
    /// Formats one line for each record, as in a golden file; `@` represents the queried name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.rcode.as_str())?;
        let sections = [
            ("", &self.records),
            ("authority ", &self.authority),
            ("additional ", &self.additional),
        ];

        for (section, records) in sections {
            for Record { owner, ttl, data } in records {
                match owner {
                    Owner::Question => write!(f, "\n{section}@ {ttl} {data}")?,
                    Owner::Name(name) => write!(f, "\n{section}{name} {ttl} {data}")?,
                }
            }
        }

        Ok(())
    }
}
