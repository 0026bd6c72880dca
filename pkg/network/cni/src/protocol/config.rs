//! The network configuration that a runtime passes on standard input.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::runtime::read;
use super::{Attachment, CniError, Context, Version, code};

/// The parts of a configuration that svcnet reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetConf {
    /// The CNI version, which the response uses too.
    pub version: Version,
    pub name: String,
    /// The result of ADD, or that of the previous plugin.
    pub prev_result: Option<Value>,
    /// For GC: the attachments that still exist.
    pub valid_attachments: Vec<Attachment>,
    /// `ipam.ranges`: containers get an address from each set. By default each of the node's pod networks is
    /// a set.
    pub range_sets: Vec<Vec<RangeConf>>,
    /// Whether containers may send only from their own addresses. As in the reference plugin bridge, but true
    /// by default. Must be false if a later plugin changes the MAC address.
    pub macspoofchk: bool,
}

/// A range of addresses, as in the reference plugin host-local.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RangeConf {
    pub subnet: IpNet,
    #[serde(rename = "rangestart")]
    pub range_start: Option<IpAddr>,
    #[serde(rename = "rangeend")]
    pub range_end: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
}

/// The fields that are needed even if the configuration is invalid.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PluginConf {
    #[serde(deserialize_with = "or_default")]
    pub(crate) cni_version: Option<String>,
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub(crate) plugin: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) socket: Option<PathBuf>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) data_dir: Option<PathBuf>,
}

impl PluginConf {
    pub(crate) fn of(config: &Value) -> Self {
        Self::deserialize(config).unwrap_or_default()
    }
}

/// Deserializes a field that counts as absent if it has another type.
pub(super) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let value = Value::deserialize(deserializer)?;
    Ok(serde_json::from_value(value).unwrap_or_default())
}

/// The configuration in its JSON form.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawConfig {
    cni_version: Option<String>,
    name: Option<String>,
    prev_result: Option<Value>,
    #[serde(rename = "cni.dev/valid-attachments")]
    valid_attachments: Option<Vec<Attachment>>,
    macspoofchk: Option<bool>,
    /// An [`Ipam`], whose field names are case-insensitive.
    #[serde(default)]
    ipam: Value,
}

/// Address ranges, and the older form with a single range (host-local, allocator/config.go).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Ipam {
    ranges: Vec<Vec<RangeConf>>,
    subnet: Option<IpNet>,
    rangestart: Option<IpAddr>,
    rangeend: Option<IpAddr>,
    gateway: Option<IpAddr>,
}

impl NetConf {
    pub fn parse(raw: &Value) -> Result<Self, CniError> {
        let parsed: RawConfig = serde_path_to_error::deserialize(raw)
            .context(code::DECODE, "failed to decode the network configuration")?;
        // The specification's default.
        let version = parsed.cni_version.as_deref().unwrap_or("0.1.0").parse()?;

        let name = parsed.name.unwrap_or_default();
        if name.is_empty() {
            return Err(CniError::new(code::CONFIG, "missing network name"));
        }
        if !is_name(&name) {
            return Err(
                CniError::new(code::CONFIG, "invalid characters found in network name")
                    .because(format_args!("name: {name:?}")),
            );
        }

        Ok(Self {
            version,
            name,
            prev_result: parsed.prev_result,
            valid_attachments: parsed.valid_attachments.unwrap_or_default(),
            range_sets: read::<Ipam>(&parsed.ipam, "ipam")?.range_sets()?,
            macspoofchk: parsed.macspoofchk.unwrap_or(true),
        })
    }
}

impl Ipam {
    fn range_sets(self) -> Result<Vec<Vec<RangeConf>>, CniError> {
        let mut sets = self.ranges;
        if let Some(subnet) = self.subnet {
            let range = RangeConf {
                subnet,
                range_start: self.rangestart,
                range_end: self.rangeend,
                gateway: self.gateway,
            };
            sets.insert(0, vec![range]);
        } else if self.rangestart.is_some() || self.rangeend.is_some() {
            return Err(CniError::new(code::CONFIG, "invalid range in ipam")
                .because("rangeStart and rangeEnd need a subnet"));
        }
        Ok(sets)
    }
}

/// `^[a-zA-Z0-9][a-zA-Z0-9_.\-]*$`, for networks and containers.
pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn range(subnet: &str) -> RangeConf {
        RangeConf {
            subnet: subnet.parse().unwrap(),
            range_start: None,
            range_end: None,
            gateway: None,
        }
    }

    fn ranges(ipam: Value) -> Result<Vec<Vec<RangeConf>>, CniError> {
        let config = json!({ "cniVersion": "1.0.0", "name": "n", "ipam": ipam });
        Ok(NetConf::parse(&config)?.range_sets)
    }

    #[test]
    fn the_older_form_is_one_more_range_set_and_comes_first() {
        let one = json!({
            "type": "host-local",
            "subnet": "10.244.0.0/24",
            "rangeStart": "10.244.0.200",
            "rangeEnd": "",
        });
        let older = RangeConf {
            range_start: Some("10.244.0.200".parse().unwrap()),
            ..range("10.244.0.0/24")
        };
        assert_eq!(ranges(one.clone()).unwrap(), [[older.clone()]]);

        let mut both = one;
        both["ranges"] = json!([[{"subnet": "fd00::/64"}]]);
        assert_eq!(ranges(both).unwrap(), [[older], [range("fd00::/64")]]);

        assert!(ranges(json!({"type": "host-local"})).unwrap().is_empty());
        assert!(ranges(json!({"rangeStart": "10.244.0.200"})).is_err());
        assert!(ranges(json!({"subnet": "10.244.0.0/33"})).is_err());
    }
}
