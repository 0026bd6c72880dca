//! The claims to each name, in their order.
//!
//! The stored form has one line for each name, with the holder first:
//! `shop.local Service/blue/web Ingress/red/shop`.

use std::collections::BTreeMap;
use std::fmt;

use svcnet_model::types::ObjectKey;

/// The kinds that request names. Of two objects with the same age, the earlier kind comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Kind {
    Service,
    Ingress,
    Gateway,
    ListenerSet,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
}

/// An object that requests names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Claimant {
    pub kind: Kind,
    pub key: ObjectKey,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) claimant: Claimant,
    pub(crate) certificate_status: CertificateStatus,
}

/// What a claim implies for certificates. It is decided when the claim is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateStatus {
    Plain,
    /// The object got certificates for the name before claims were recorded. It keeps getting them, even if
    /// another namespace holds the name.
    Certified,
    /// Another namespace already served the name with a wildcard.
    BelowWildcard,
}

/// The claims to each name, the holder first. No list is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Claims(pub(crate) BTreeMap<String, Vec<Claim>>);

impl Kind {
    const ALL: [Self; 7] = [
        Self::Service,
        Self::Ingress,
        Self::Gateway,
        Self::ListenerSet,
        Self::HttpRoute,
        Self::GrpcRoute,
        Self::TlsRoute,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "Service",
            Self::Ingress => "Ingress",
            Self::Gateway => "Gateway",
            Self::ListenerSet => "ListenerSet",
            Self::HttpRoute => "HTTPRoute",
            Self::GrpcRoute => "GRPCRoute",
            Self::TlsRoute => "TLSRoute",
        }
    }
}

impl Claimant {
    pub fn new(kind: Kind, key: ObjectKey) -> Self {
        Self { kind, key }
    }

    /// An upper bound on the stored size of a claim to the name.
    pub(crate) fn stored_bytes(&self, name: &str) -> usize {
        const SEPARATORS: usize = 4;
        let object = self.kind.name().len() + self.key.namespace.len() + self.key.name.len();
        name.len() + object + SEPARATORS + CertificateStatus::Certified.suffix().len()
    }
}

impl fmt::Display for Claimant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.name(), self.key)
    }
}

impl CertificateStatus {
    const ALL: [Self; 3] = [Self::Plain, Self::Certified, Self::BelowWildcard];

    fn suffix(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Certified => "+certificate",
            Self::BelowWildcard => "+wildcard",
        }
    }
}

impl Claim {
    fn parse(word: &str) -> Option<Self> {
        let (object, suffix) = word.split_at(word.find('+').unwrap_or(word.len()));
        let certificate_status = CertificateStatus::ALL
            .into_iter()
            .find(|known| known.suffix() == suffix);
        let (kind, key) = object.split_once('/')?;
        let (namespace, name) = key.split_once('/')?;
        let kind = Kind::ALL.into_iter().find(|known| known.name() == kind)?;

        Some(Self {
            claimant: Claimant::new(kind, ObjectKey::new(namespace, name)),
            certificate_status: certificate_status.unwrap_or(CertificateStatus::Plain),
        })
    }
}

impl Claims {
    /// Parses the stored form. Skips invalid words, so that a typo affects only one claim.
    pub(crate) fn parse(text: &str) -> Self {
        let mut claims = Self::default();

        for line in text.lines() {
            let mut words = line.split_whitespace();
            let Some(name) = words.next() else { continue };
            for claim in words.filter_map(Claim::parse) {
                claims.push_if_absent(name, claim);
            }
        }

        claims
    }

    pub(crate) fn of(&self, name: &str) -> &[Claim] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// The holder of the wildcard directly above a name. A wildcard for a top-level domain does not count.
    pub(crate) fn wildcard_holder(&self, name: &str) -> Option<&Claimant> {
        let (_, parent) = name.split_once('.')?;
        if !parent.contains('.') {
            return None;
        }

        let wildcard = format!("*.{parent}");
        let first = self.of(&wildcard).first()?;
        Some(&first.claimant)
    }

    pub(crate) fn find(&self, name: &str, claimant: &Claimant) -> Option<&Claim> {
        self.of(name).iter().find(|claim| claim.claimant == *claimant)
    }

    /// Adds a claim after all others.
    pub(crate) fn push(&mut self, name: String, claim: Claim) {
        self.0.entry(name).or_default().push(claim);
    }

    /// Adds a claim after all others, unless its object already has one.
    pub(crate) fn push_if_absent(&mut self, name: &str, claim: Claim) {
        if self.find(name, &claim.claimant).is_none() {
            self.push(name.to_string(), claim);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Claim)> {
        self.0
            .iter()
            .flat_map(|(name, claims)| claims.iter().map(move |claim| (name.as_str(), claim)))
    }
}

impl fmt::Display for Claims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, claims) in &self.0 {
            f.write_str(name)?;
            for Claim {
                claimant,
                certificate_status,
            } in claims
            {
                let suffix = certificate_status.suffix();
                write!(f, " {}/{}{suffix}", claimant.kind.name(), claimant.key)?;
            }
            f.write_str("\n")?;
        }
        Ok(())
    }
}
