//! The configuration of MetalLB before it had custom resources: the ConfigMap `config` in `metallb-system`.
//!
//! It is often created from a file (`kubectl create configmap --from-file`), in whatever encoding the editor
//! used. kubectl puts anything but UTF-8 into `binaryData`.

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use svcnet_text::yaml;

use super::{
    AddressRange, IPAddressPool, IPAddressPoolSpec, L2Advertisement, L2AdvertisementSpec, RangeError,
};
use crate::wellknown::NAMESPACE_METALLB;

pub const CONFIG_MAP_NAME: &str = "config";
/// The key with the YAML text.
pub const CONFIG_MAP_KEY: &str = "config";

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The pools and advertisements of the ConfigMap, converted to objects.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LegacyConfig {
    /// One for each entry of `address-pools`.
    pub pools: Vec<IPAddressPool>,
    /// One for each entry with `protocol: layer2`, of the same name as the pool.
    pub advertisements: Vec<L2Advertisement>,
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum LegacyError {
    /// Not YAML, or a field has the wrong type.
    #[error("could not parse config: {0}")]
    Yaml(String),
    #[error(
        "the key \"config\" is neither UTF-8 nor UTF-16 text: save the file as UTF-8 and create the \
         ConfigMap again"
    )]
    Encoding,
    /// The 1-based position of an entry without a name.
    #[error("parsing address pool #{0}: missing pool name")]
    Unnamed(usize),
    #[error("parsing address pool {0:?}: pool has no prefixes defined")]
    Empty(String),
    #[error("parsing address pool {pool:?}: {source}")]
    Address { pool: String, source: RangeError },
    #[error("duplicate definition of pool {0:?}")]
    Duplicate(String),
    /// Neither `layer2` nor `bgp`.
    #[error("parsing address pool {pool:?}: unknown protocol {protocol:?}")]
    Protocol { pool: String, protocol: String },
    #[error("address {range} in pool {pool:?} overlaps with already defined address {other}")]
    Overlap {
        pool: String,
        range: AddressRange,
        /// The range of an earlier entry.
        other: AddressRange,
    },
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ConfigFile {
    /// The list and its entries may be null, which counts as empty.
    address_pools: Option<Vec<Option<PoolEntry>>>,
    /// These are only reported: BGP is configured with objects.
    #[serde(default)]
    peers: serde_json::Value,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct PoolEntry {
    name: String,
    protocol: String,
    addresses: Option<Vec<String>>,
    auto_assign: Option<bool>,
    avoid_buggy_ips: Option<bool>,
}

impl LegacyConfig {
    /// Reads the value under [`CONFIG_MAP_KEY`], as text or bytes. A missing key means no pools.
    ///
    /// # Errors
    /// As for [`parse`](Self::parse), and if the value is not text.
    pub fn read(map: &ConfigMap) -> Result<Self, LegacyError> {
        Self::convert(ConfigFile::read(map)?)
    }

    /// Whether the ConfigMap has `peers`, which have no effect: an upgrade must not start BGP sessions.
    pub fn has_peers(map: &ConfigMap) -> bool {
        ConfigFile::read(map).is_ok_and(|file| file.peers.as_array().is_some_and(|peers| !peers.is_empty()))
    }

    /// Reads the text under [`CONFIG_MAP_KEY`].
    ///
    /// # Errors
    /// The first error. An invalid configuration is rejected as a whole.
    pub fn parse(text: &str) -> Result<Self, LegacyError> {
        Self::convert(ConfigFile::parse(text)?)
    }

    fn convert(file: ConfigFile) -> Result<Self, LegacyError> {
        let mut config = Self::default();
        let mut defined: Vec<AddressRange> = Vec::new();
        for (index, entry) in file.address_pools.into_iter().flatten().enumerate() {
            let entry = entry.unwrap_or_default();
            if entry.name.is_empty() {
                return Err(LegacyError::Unnamed(index + 1));
            }
            if config
                .pools
                .iter()
                .any(|p| p.metadata.name.as_ref() == Some(&entry.name))
            {
                return Err(LegacyError::Duplicate(entry.name));
            }

            let ranges = parse_ranges(&entry)?;
            for &range in &ranges {
                if let Some(&other) = defined.iter().find(|o| o.overlaps(range)) {
                    return Err(LegacyError::Overlap {
                        pool: entry.name,
                        range,
                        other,
                    });
                }
                defined.push(range);
            }
            config.add(entry)?;
        }

        Ok(config)
    }

    fn add(&mut self, entry: PoolEntry) -> Result<(), LegacyError> {
        let metadata = ObjectMeta {
            name: Some(entry.name.clone()),
            namespace: Some(NAMESPACE_METALLB.to_string()),
            ..ObjectMeta::default()
        };

        match entry.protocol.as_str() {
            "layer2" => self.advertisements.push(L2Advertisement {
                metadata: metadata.clone(),
                spec: L2AdvertisementSpec {
                    ip_address_pools: vec![entry.name],
                    ..L2AdvertisementSpec::default()
                },
            }),
            // The addresses can be assigned, but svcnet does not announce them.
            "bgp" => {}
            other => {
                return Err(LegacyError::Protocol {
                    pool: entry.name,
                    protocol: other.to_string(),
                });
            }
        }

        self.pools.push(IPAddressPool {
            metadata,
            spec: IPAddressPoolSpec {
                addresses: entry.addresses.unwrap_or_default(),
                auto_assign: entry.auto_assign,
                avoid_buggy_ips: entry.avoid_buggy_ips,
                service_allocation: None,
            },
            status: None,
        });

        Ok(())
    }
}

impl ConfigFile {
    fn read(map: &ConfigMap) -> Result<Self, LegacyError> {
        let text = map.data.as_ref().and_then(|data| data.get(CONFIG_MAP_KEY));
        let bytes = map.binary_data.as_ref().and_then(|data| data.get(CONFIG_MAP_KEY));
        match (text, bytes) {
            (Some(text), _) => Self::parse(text),
            (None, Some(bytes)) => {
                let text = svcnet_text::decode(&bytes.0).map_err(|_| LegacyError::Encoding)?;
                Self::parse(&text)
            }
            (None, None) => Ok(Self::default()),
        }
    }

    fn parse(text: &str) -> Result<Self, LegacyError> {
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        if text.trim().is_empty() {
            return Ok(Self::default());
        }

        // A document without content is null.
        let parse = |text: &str| serde_saphyr::from_str_with_options::<Option<Self>>(text, yaml::options());
        match parse(text) {
            Ok(file) => Ok(file.unwrap_or_default()),
            // YAML forbids tabs in indentation, but editors insert them. The message refers to the original
            // text. Only `peers`, which is untyped, needs normalized numbers, and names must not change.
            Err(error) => parse(&expand_tabs(text))
                .or_else(|_| parse(&yaml::normalize(&expand_tabs(text))))
                .map(Option::unwrap_or_default)
                .map_err(|_| LegacyError::Yaml(error.without_snippet().to_string())),
        }
    }
}

/// Replaces each tab in the indentation with two spaces, the depth of the keys below `- name`.
fn expand_tabs(text: &str) -> String {
    text.lines()
        .map(|line| {
            let rest = line.trim_start_matches([' ', '\t']);
            let indent = &line[..line.len() - rest.len()];
            format!("{}{rest}\n", indent.replace('\t', "  "))
        })
        .collect()
}

fn parse_ranges(entry: &PoolEntry) -> Result<Vec<AddressRange>, LegacyError> {
    let addresses = entry.addresses.as_deref().unwrap_or_default();
    if addresses.is_empty() {
        return Err(LegacyError::Empty(entry.name.clone()));
    }

    addresses
        .iter()
        .map(|text| {
            text.parse().map_err(|source| LegacyError::Address {
                pool: entry.name.clone(),
                source,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_example_becomes_a_pool_and_an_advertisement() {
        let text = "address-pools:\n- name: default\n  protocol: layer2\n  addresses:\n  - \
                    172.30.0.240-172.30.0.250\n\x20 - 192.168.9.0/24\n  auto-assign: false\n";
        let config = LegacyConfig::parse(text).unwrap();
        let [pool] = config.pools.as_slice() else {
            panic!("one pool: {config:?}")
        };

        assert_eq!(pool.metadata.name.as_deref(), Some("default"));
        assert_eq!(pool.metadata.namespace.as_deref(), Some("metallb-system"));
        assert!(!pool.auto_assign());
        assert_eq!(pool.ranges().unwrap().len(), 2);

        let [advertisement] = config.advertisements.as_slice() else {
            panic!("one advertisement: {config:?}")
        };
        assert_eq!(advertisement.spec.ip_address_pools, ["default"]);
    }

    #[test]
    fn bgp_pools_are_assigned_but_not_announced() {
        let text = "peers:\n- my-asn: 64512\n  peer-asn: 64512\n  peer-address: 10.0.0.1\n\
                    address-pools:\n- {name: a, protocol: bgp, addresses: [10.1.0.0/24]}\n";
        let config = LegacyConfig::parse(text).unwrap();

        assert_eq!(config.pools.len(), 1);
        assert_eq!(config.advertisements.len(), 0);
        assert_eq!(LegacyConfig::parse("").unwrap(), LegacyConfig::default());

        assert!(LegacyConfig::has_peers(&binary_config_map(text.into())));
        assert!(!LegacyConfig::has_peers(&binary_config_map("peers: []".into())));
    }

    fn binary_config_map(bytes: Vec<u8>) -> ConfigMap {
        ConfigMap {
            binary_data: Some([("config".to_string(), k8s_openapi::ByteString(bytes))].into()),
            ..ConfigMap::default()
        }
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let plain = "address-pools:\n- name: default # B\u{fc}ro\n  protocol: layer2\n  addresses:\n  - \
                     172.30.0.240/30\n";
        let expected = LegacyConfig::parse(plain).unwrap();
        assert_eq!(expected.pools.len(), 1);

        let with_bom = format!("{BYTE_ORDER_MARK}{plain}");

        for text in [
            with_bom.clone(),
            plain.replace('\n', "\r\n"),
            plain.replace("\n  ", "\n\t"),
        ] {
            assert_eq!(LegacyConfig::parse(&text).as_ref(), Ok(&expected), "{text:?}");
        }

        let little_endian = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian = with_bom.encode_utf16().flat_map(u16::to_be_bytes).collect();

        for bytes in [little_endian, big_endian] {
            assert_eq!(
                LegacyConfig::read(&binary_config_map(bytes)).as_ref(),
                Ok(&expected)
            );
        }

        let code_page = plain
            .chars()
            .map(|c| u8::try_from(u32::from(c)).unwrap())
            .collect();

        assert_eq!(
            LegacyConfig::read(&binary_config_map(code_page)),
            Err(LegacyError::Encoding)
        );
        assert_eq!(
            LegacyConfig::read(&ConfigMap::default()),
            Ok(LegacyConfig::default())
        );
    }

    #[test]
    fn yaml_errors_are_one_line() {
        let text =
            "address-pools:\n- name: default\n   protocol: layer2\n  addresses:\n  - 172.30.0.201/32\n";
        let error = LegacyConfig::parse(text).unwrap_err().to_string();

        assert!(error.contains("line 3"), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
    }

    fn pool(fields: &str) -> String {
        format!("address-pools:\n- {{name: a, {fields}}}\n")
    }

    #[test]
    fn invalid_configurations_are_rejected() {
        for (text, expected) in [
            ("address-pools: 5".to_string(), "could not parse config"),
            (
                "address-pools: [{protocol: layer2}]".to_string(),
                "parsing address pool #1: missing pool name",
            ),
            (
                pool("protocol: layer2"),
                "parsing address pool \"a\": pool has no prefixes defined",
            ),
            (
                pool("protocol: layer2, addresses: [10.0.0.1]"),
                "parsing address pool \"a\": invalid CIDR",
            ),
            (
                pool("protocol: l3, addresses: [10.0.0.0/24]"),
                "unknown protocol \"l3\"",
            ),
            (
                pool("protocol: layer2, addresses: [10.0.0.0/24, 10.0.0.9/32]"),
                "overlaps with",
            ),
        ] {
            let error = LegacyConfig::parse(&text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_numeric_name_keeps_its_spelling_in_a_file_with_tabs() {
        let text = "address-pools:\n\t- name: 08\n\t  protocol: layer2\n\t  addresses: [10.0.0.0/24]\n";
        let config = LegacyConfig::parse(text).unwrap();
        assert_eq!(config.pools[0].metadata.name.as_deref(), Some("08"));
    }

    #[test]
    fn null_counts_as_empty() {
        for text in [
            "# none\n",
            "---\n",
            "address-pools:\n",
            "peers:\naddress-pools: null\n",
        ] {
            assert_eq!(LegacyConfig::parse(text), Ok(LegacyConfig::default()), "{text:?}");
        }
        assert_eq!(
            LegacyConfig::parse("address-pools:\n-\n"),
            Err(LegacyError::Unnamed(1))
        );
        assert_eq!(
            LegacyConfig::parse(&pool("addresses: null")),
            Err(LegacyError::Empty("a".to_string()))
        );
    }

    #[test]
    fn quoted_booleans_tagged_keys_and_long_numbers_are_accepted() {
        let pools = pool("!a protocol: bgp, addresses: [10.0.0.0/24], auto-assign: 'false'");
        let text = format!("{pools}peers: [{{password: 100000000000000000000}}]\n");
        assert!(!LegacyConfig::parse(&text).unwrap().pools[0].auto_assign());
    }
}
