//! The claims to each name, in their order.
//!
//! The stored form has one line for each name, with the holder first:
//! `shop.local Service/blue/web Ingress/red/shop`.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;
use svcnet_model::types::ObjectKey;

/// The kinds that request names. Of two objects with the same age, the earlier kind comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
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

/// The claims to each name, the holder first. No list is empty. A clone shares the lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Claims(RedBlackTreeMapSync<String, Vec<Arc<Claim>>>);

/// Claims with their stored form, so that only the changed lines of the next version need to be parsed.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredClaims {
    text: Arc<str>,
    pub(crate) claims: Claims,
}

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

impl StoredClaims {
    /// Reads a new version of the stored form, and returns the names whose lines differ. Skips invalid words,
    /// so that a typo affects only one claim.
    pub(crate) fn update(&mut self, text: &str) -> Vec<String> {
        let old_lines = lines_by_name(&self.text);
        let new_lines = lines_by_name(text);
        let mut old = old_lines.chunk_by(|a, b| a.0 == b.0).peekable();
        let mut new = new_lines.chunk_by(|a, b| a.0 == b.0).peekable();

        let mut changed = Vec::new();
        while let Some(name) = old
            .peek()
            .into_iter()
            .chain(new.peek())
            .map(|lines| lines[0].0)
            .min()
        {
            let before = old.next_if(|lines| lines[0].0 == name);
            let after = new.next_if(|lines| lines[0].0 == name);
            if before != after {
                let words = after
                    .into_iter()
                    .flatten()
                    .flat_map(|(_, words)| words.split_whitespace());
                let parsed: Vec<_> = words.filter_map(Claim::parse).map(Arc::new).collect();
                self.claims.set(name, first_of_each_object(&parsed));
                changed.push(name.to_string());
            }
        }

        self.text = text.into();
        changed
    }
}

/// Ignores the formatting of the stored form.
impl PartialEq for StoredClaims {
    fn eq(&self, other: &Self) -> bool {
        self.claims == other.claims
    }
}

impl Eq for StoredClaims {}

/// Splits each line into its name and the rest. An administrator may have reordered or repeated names.
fn lines_by_name(text: &str) -> Vec<(&str, &str)> {
    let mut lines: Vec<_> = text
        .lines()
        .filter_map(|line| line.trim_start().split_once(char::is_whitespace))
        .collect();
    lines.sort_by_key(|(name, _)| *name);
    lines
}

pub(crate) fn first_of_each_object<'a>(claims: impl IntoIterator<Item = &'a Arc<Claim>>) -> Vec<Arc<Claim>> {
    let mut seen = HashSet::new();
    claims
        .into_iter()
        .filter(|&claim| seen.insert(&claim.claimant))
        .cloned()
        .collect()
}

impl Claims {
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(crate) fn of(&self, name: &str) -> &[Arc<Claim>] {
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

    pub(crate) fn find(&self, name: &str, claimant: &Claimant) -> Option<&Arc<Claim>> {
        self.of(name).iter().find(|claim| claim.claimant == *claimant)
    }

    /// Adds a claim after all others.
    pub(crate) fn push(&mut self, name: &str, claim: Claim) {
        match self.0.get_mut(name) {
            Some(claims) => claims.push(Arc::new(claim)),
            None => self.set(name, vec![Arc::new(claim)]),
        }
    }

    pub(crate) fn set(&mut self, name: &str, claims: Vec<Arc<Claim>>) {
        if claims.is_empty() {
            self.0.remove_mut(name);
        } else {
            self.0.insert_mut(name.to_string(), claims);
        }
    }
}

impl fmt::Display for Claims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, claims) in &self.0 {
            f.write_str(name)?;
            for Claim {
                claimant,
                certificate_status,
            } in claims.iter().map(Arc::as_ref)
            {
                let suffix = certificate_status.suffix();
                write!(f, " {}/{}{suffix}", claimant.kind.name(), claimant.key)?;
            }
            f.write_str("\n")?;
        }
        Ok(())
    }
}
