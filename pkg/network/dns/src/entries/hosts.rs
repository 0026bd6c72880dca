//! The `hosts` directive: static addresses and their reverse names.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use super::syntax::{self, Diagnostic, Directive};
use super::zones;
use crate::name::Name;
use crate::wire::{Answer, Data, Owner, Rcode, Record, RecordType};

/// CoreDNS's default, in seconds.
const DEFAULT_TTL: u32 = 3600;
/// Where k3s mounts the ConfigMap.
pub(super) const DIRECTORY: &str = "/etc/coredns/custom/";

#[derive(Debug, Default)]
pub(super) struct Hosts {
    /// Records by name in wire format.
    records: HashMap<Box<[u8]>, Vec<HostRecord>>,
    /// Zones in which an unknown name gets SERVFAIL, except those in `fallthrough`.
    zones: Vec<Name>,
    fallthrough: Vec<Name>,
}

#[derive(Debug)]
struct HostRecord {
    ttl: u32,
    data: Data,
}

/// A line of a hosts file.
struct HostEntry {
    address: IpAddr,
    names: Vec<Name>,
}

/// The key of the ConfigMap that a `hosts` directive reads.
pub(super) fn file_key(directive: &Directive) -> Option<&str> {
    directive.args.first()?.strip_prefix(DIRECTORY)
}

impl Hosts {
    /// Adds the entries of a directive. `block_zones` is empty for an override, which always falls through.
    pub(super) fn add(
        &mut self,
        directive: &Directive,
        block_zones: &[Name],
        files: &BTreeMap<String, String>,
        ignored: &mut Vec<Diagnostic>,
    ) -> Result<(), Diagnostic> {
        let mut ttl = DEFAULT_TTL;
        let mut has_reverse = true;
        let mut entries = Vec::new();

        for option in &directive.block {
            match (option.name.as_str(), &option.args[..]) {
                ("fallthrough", _) => self.fallthrough.extend(zones::fallthrough(option)?),
                ("no_reverse", []) => has_reverse = false,
                ("reload", _) => {}
                ("ttl", [seconds]) => match seconds.parse::<u16>() {
                    Ok(seconds) if seconds > 0 => ttl = seconds.into(),
                    _ => return Err(option.diagnostic("must be from 1 to 65535 seconds")),
                },
                _ => entries.push(entry(option)?),
            }
        }

        if let Some(key) = file_key(directive) {
            let Some(text) = files.get(key) else {
                return Err(directive.diagnostic(format_args!("the ConfigMap has no key {key:?}: add it")));
            };
            let from_file = file_entries(text)
                .map_err(|diagnostic| directive.diagnostic(format_args!("{key}, {diagnostic}")))?;
            entries.extend(from_file);
        } else if let Some(path) = directive.args.first() {
            let text = format_args!(
                "the file {path:?} is not read: only keys of this ConfigMap are, as {DIRECTORY}KEY"
            );
            ignored.push(directive.diagnostic(text));
        }

        let own_zones = zones::parse(directive, directive.args.iter().skip(1).map(String::as_str))?;
        let served = if own_zones.is_empty() {
            block_zones
        } else {
            &own_zones
        };

        for HostEntry { address, names } in &entries {
            for name in names {
                if !served.is_empty() && zones::longest_match(served, name.wire()).is_none() {
                    continue;
                }

                let data = match address {
                    IpAddr::V4(ip) => Data::A(*ip),
                    IpAddr::V6(ip) => Data::Aaaa(*ip),
                };
                self.insert(name, ttl, data);

                if has_reverse {
                    let reverse_name = zones::reverse(*address, usize::MAX);
                    self.insert(&reverse_name, ttl, Data::Ptr(name.clone()));
                }
            }
        }

        if !block_zones.is_empty() {
            self.zones.extend_from_slice(served);
        }
        Ok(())
    }

    fn insert(&mut self, name: &Name, ttl: u32, data: Data) {
        self.records
            .entry(name.wire().into())
            .or_default()
            .push(HostRecord { ttl, data });
    }

    /// The number of names, without reverse names.
    pub(super) fn count(&self) -> usize {
        self.records
            .values()
            .filter(|records| {
                !matches!(
                    records.first(),
                    Some(HostRecord {
                        data: Data::Ptr(_),
                        ..
                    })
                )
            })
            .count()
    }

    pub(super) fn has_name_in(&self, zone: &Name) -> bool {
        self.records.keys().any(|name| zones::is_within(name, zone))
    }

    /// Returns `None` to continue with the next source.
    pub(super) fn answer(&self, name: &[u8], record_type: RecordType) -> Option<Answer> {
        let known = self.records.get(name);
        let records: Vec<Record> = known
            .into_iter()
            .flatten()
            .filter(|record| record.data.record_type() == record_type)
            .map(|record| Record {
                owner: Owner::Question,
                ttl: record.ttl,
                data: record.data.clone(),
            })
            .collect();

        if records.is_empty() && record_type == RecordType::PTR {
            return None;
        }

        if known.is_some() {
            let answer = Answer::empty(Rcode::NoError, true);
            return Some(Answer { records, ..answer });
        }

        // Like CoreDNS, return SERVFAIL, because there is no SOA record to send with an NXDOMAIN.
        if zones::longest_match(&self.zones, name).is_some()
            && zones::longest_match(&self.fallthrough, name).is_none()
        {
            return Some(Answer::empty(Rcode::ServFail, false));
        }

        None
    }
}

fn file_entries(text: &str) -> Result<Vec<HostEntry>, Diagnostic> {
    syntax::parse(text)?.iter().map(entry).collect()
}

fn entry(line: &Directive) -> Result<HostEntry, Diagnostic> {
    let address = match line.name.parse() {
        Ok(address) if !line.args.is_empty() => address,
        _ => return Err(line.diagnostic("expected ADDRESS NAME..., as in 192.168.1.20 nas.example.com")),
    };

    let names = line
        .args
        .iter()
        .map(|word| zones::name(line, word))
        .collect::<Result<_, _>>()?;
    Ok(HostEntry { address, names })
}
