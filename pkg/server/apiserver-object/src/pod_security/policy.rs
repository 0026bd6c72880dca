//! The policy that the labels of a namespace select.

use std::fmt;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath};

/// Prefix of the namespace labels and of the audit annotations.
pub const PREFIX: &str = "pod-security.kubernetes.io/";
/// The newest minor version of the standards. Later versions are evaluated as this one, as in kube-apiserver.
const LATEST_MINOR: u64 =
    match u64::from_str_radix(svcnet_api::kubernetes_version!().split_at("1.".len()).1, 10) {
        Ok(minor) => minor,
        Err(_) => panic!("invariant: the version is 1.MINOR"),
    };

/// Ordered from the most permissive level to the strictest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Version {
    #[default]
    Latest,
    /// The `x` of `v1.x`.
    Minor(u64),
}

/// A level at one version. Prints as `restricted:v1.30`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    pub enforce: Standard,
    pub(super) audit: Standard,
    pub(super) warn: Standard,
    /// The labels that do not parse.
    pub errors: Vec<FieldError>,
}

/// The labels of one mode.
struct Labels {
    level: Label<Level>,
    version: Label<Version>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Label<T> {
    Missing,
    Invalid,
    Valid(T),
}

impl Policy {
    /// Enforcement fails closed: an invalid level, which earlier releases stored, counts as `restricted`.
    pub fn of(namespace: &Value) -> Self {
        let mut errors = Vec::new();
        let labels = &namespace["metadata"]["labels"];
        let [enforce, audit, warn] =
            ["enforce", "audit", "warn"].map(|mode| Labels::parse(labels, mode, &mut errors));

        let mut policy = Self {
            enforce: enforce.standard(Level::Restricted),
            audit: audit.standard(Level::Privileged),
            warn: warn.standard(Level::Privileged),
            errors,
        };

        // Without a label of its own, `warn` follows `enforce`, so that users learn why a workload gets no
        // pods.
        let is_enforced = matches!(enforce.level, Label::Valid(level) if level > Level::Privileged);
        if warn.level == Label::Missing && is_enforced {
            policy.warn.level = policy.enforce.level;
            if warn.version == Label::Missing {
                policy.warn.version = policy.enforce.version;
            }
        }
        policy
    }
}

impl Labels {
    fn parse(labels: &Value, mode: &str, errors: &mut Vec<FieldError>) -> Self {
        let level_key = format!("{PREFIX}{mode}");
        let version_key = format!("{PREFIX}{mode}-version");
        let level = Label::parse(&labels[&level_key], Level::parse);
        let version = Label::parse(&labels[&version_key], Version::parse);

        if level == Label::Invalid {
            let detail = "must be one of privileged, baseline, restricted";
            errors.push(invalid_label(labels, &level_key, detail));
        }
        if version == Label::Invalid {
            let detail = "must be \"latest\" or \"v1.x\"";
            errors.push(invalid_label(labels, &version_key, detail));
        }

        Self { level, version }
    }

    fn standard(&self, if_invalid: Level) -> Standard {
        let level = match self.level {
            Label::Missing => Level::Privileged,
            Label::Invalid => if_invalid,
            Label::Valid(level) => level,
        };
        let version = match self.version {
            Label::Missing | Label::Invalid => Version::Latest,
            Label::Valid(version) => version,
        };

        Standard { level, version }
    }
}

impl<T> Label<T> {
    fn parse(value: &Value, parse: fn(&str) -> Option<T>) -> Self {
        match value.as_str() {
            Some(text) => parse(text).map_or(Self::Invalid, Self::Valid),
            None => Self::Missing,
        }
    }
}

fn invalid_label(labels: &Value, key: &str, detail: &str) -> FieldError {
    let path = FieldPath::new("metadata").child("labels").key(key);
    FieldError::invalid(path, labels[key].clone(), detail)
}

impl Standard {
    /// Whether it can reject a pod that `old` admits.
    pub fn may_be_stricter_than(self, old: Self) -> bool {
        self.level != Level::Privileged && (self.version != old.version || self.level > old.level)
    }

    /// Whether a check applies that `restricted` has had since this minor version.
    pub(super) fn is_restricted_since(self, minor: u64) -> bool {
        self.level == Level::Restricted && self.minor() >= minor
    }

    pub(super) fn minor(self) -> u64 {
        match self.version {
            Version::Latest => LATEST_MINOR,
            Version::Minor(minor) => minor.min(LATEST_MINOR),
        }
    }
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.level.as_str();
        match self.version {
            Version::Latest => write!(f, "{level}:latest"),
            Version::Minor(minor) => write!(f, "{level}:v1.{minor}"),
        }
    }
}

impl Level {
    fn parse(text: &str) -> Option<Self> {
        [Self::Privileged, Self::Baseline, Self::Restricted]
            .into_iter()
            .find(|level| level.as_str() == text)
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

impl Version {
    fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::Latest);
        }

        let digits = text.strip_prefix("v1.")?;
        let signed: i64 = digits.parse().ok()?;
        let minor = u64::try_from(signed).ok()?;

        // The number must have neither a sign nor leading zeros.
        if minor.to_string() != digits {
            return None;
        }
        Some(Self::Minor(minor))
    }
}
