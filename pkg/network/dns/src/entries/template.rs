//! The `template` directive: records that are computed from the queried name, such as wildcards.

use std::sync::Arc;

use svcnet_regex::{Captures, Regex};

use super::patterns::{Patterns, to_regex_syntax};
use super::syntax::{Diagnostic, Directive};
use super::zones::{self, NameText};
use crate::name::Name;
use crate::wire::{Answer, Data, Owner, Rcode, Record, RecordType, Soa};

/// The TTL of a record that has none, in seconds, as in CoreDNS.
const DEFAULT_TTL: u32 = 3600;
const RECORD_TYPES: [&str; 6] = ["A", "AAAA", "CNAME", "PTR", "NS", "SOA"];

#[derive(Debug)]
pub(super) struct Template {
    record_type: RecordType,
    zones: Vec<Name>,
    /// Empty to match all names.
    patterns: Vec<Regex>,
    rcode: Rcode,
    records: Vec<(Section, Vec<Part>)>,
    fallthrough: Vec<Name>,
}

#[derive(Debug, Clone, Copy)]
enum Section {
    Answer,
    Authority,
    Additional,
}

/// The supported subset of Go's templates.
#[derive(Debug)]
enum Part {
    Text(String),
    Name,
    Zone,
    Type,
    Group(String),
    Match(usize),
}

pub(super) enum Outcome {
    Answer(Answer),
    /// The template covers the name and the type, but no pattern matches and it does not fall through.
    NoMatch,
    Continue,
}

impl Template {
    /// Returns `None` for a template with unsupported records.
    pub(super) fn parse(
        directive: &Directive,
        block_zones: &[Name],
        patterns: &mut Patterns,
        ignored: &mut Vec<Diagnostic>,
    ) -> Result<Option<Self>, Diagnostic> {
        let [class, record_type, own_zones @ ..] = &directive.args[..] else {
            return Err(directive.diagnostic("expected CLASS TYPE [ZONE...], as in IN A example.com"));
        };

        let is_internet = matches!(class.to_uppercase().as_str(), "IN" | "ANY");
        let mnemonic = record_type.to_uppercase();
        let record_type = (1..=RecordType::CAA.0)
            .map(RecordType)
            .find(|known| known.mnemonic() == Some(&mnemonic));
        let record_type = match record_type {
            Some(record_type) if is_internet => record_type,
            _ => {
                ignored.push(directive.ignored());
                return Ok(None);
            }
        };

        let own_zones = zones::parse(directive, own_zones.iter().map(String::as_str))?;
        let mut template = Self {
            record_type,
            zones: if own_zones.is_empty() {
                block_zones.to_vec()
            } else {
                own_zones
            },
            patterns: Vec::new(),
            rcode: Rcode::NoError,
            records: Vec::new(),
            fallthrough: Vec::new(),
        };

        for option in &directive.block {
            if !template.add_option(option, patterns, ignored)? {
                ignored.push(option.diagnostic(format_args!(
                    "the template is not used: records must be of the types {}, and may contain .Name, \
                     .Zone, .Class, .Type, .Group.NAME and index .Match N",
                    RECORD_TYPES.join(", ")
                )));
                return Ok(None);
            }
        }

        Ok(Some(template))
    }

    /// Applies an option. Returns false if it contains an unsupported record.
    fn add_option(
        &mut self,
        option: &Directive,
        patterns: &mut Patterns,
        ignored: &mut Vec<Diagnostic>,
    ) -> Result<bool, Diagnostic> {
        match option.name.as_str() {
            "answer" => return self.add_records(Section::Answer, option),
            "authority" => return self.add_records(Section::Authority, option),
            "additional" => return self.add_records(Section::Additional, option),
            "match" => {
                for pattern in &option.args {
                    self.patterns.push(patterns.compile(option, pattern)?);
                }
            }
            "rcode" => self.rcode = rcode(option)?,
            "fallthrough" => self.fallthrough = zones::fallthrough(option)?,
            // Aliases are always resolved, as in current versions of CoreDNS.
            "upstream" => {}
            _ => ignored.push(option.ignored()),
        }

        Ok(true)
    }

    /// Adds the records of an option to a section. Returns false if one of them is not supported.
    fn add_records(&mut self, section: Section, option: &Directive) -> Result<bool, Diagnostic> {
        for text in &option.args {
            let is_supported = text.split_whitespace().any(|word| RECORD_TYPES.contains(&word));
            if !is_supported && !text.contains(".Type") {
                return Ok(false);
            }
            let Some(parts) = parts(text) else {
                return Ok(false);
            };

            // Records that depend on the query's groups or type can only be checked when they are rendered.
            let is_fixed = parts
                .iter()
                .all(|part| matches!(part, Part::Text(_) | Part::Name | Part::Zone));
            let sample = render(&parts, "a.test.", "test.", RecordType::A, None);
            if is_fixed && record(&sample, &[]).is_none() {
                let example = "\"{{ .Name }} 60 IN A 192.168.1.20\"";
                return Err(
                    option.diagnostic(format_args!("{text:?} is not a valid record, such as {example}"))
                );
            }

            self.records.push((section, parts));
        }

        Ok(true)
    }

    /// Regular expressions for the names that the template answers, unless none of them is in the zone.
    pub(super) fn patterns_within(&self, zone: &Name) -> Vec<String> {
        let overlaps = self
            .zones
            .iter()
            .any(|own| zones::is_within(own.wire(), zone) || zones::is_within(zone.wire(), own));
        if !overlaps {
            Vec::new()
        } else if self.patterns.is_empty() {
            vec![String::new()]
        } else {
            self.patterns.iter().map(to_regex_syntax).collect()
        }
    }

    pub(super) fn answer(&self, name: &[u8], record_type: RecordType) -> Outcome {
        let type_matches = self.record_type == record_type
            || self.record_type == RecordType::ANY
            || record_type == RecordType::ANY;
        if !type_matches {
            return Outcome::Continue;
        }
        let Some(zone) = zones::longest_match(&self.zones, name) else {
            return Outcome::Continue;
        };

        let text = NameText::of(name);
        let captures = self
            .patterns
            .iter()
            .find_map(|pattern| pattern.captures(text.as_str()));
        if captures.is_none() && !self.patterns.is_empty() {
            return match zones::longest_match(&self.fallthrough, name) {
                Some(_) => Outcome::Continue,
                None => Outcome::NoMatch,
            };
        }

        let mut answer = Answer::empty(self.rcode, self.rcode != Rcode::ServFail);
        for (section, parts) in &self.records {
            let line = render(
                parts,
                text.as_str(),
                &zone.to_string(),
                record_type,
                captures.as_ref(),
            );
            let Some(record) = record(&line, name) else {
                return Outcome::Answer(Answer::empty(Rcode::ServFail, false));
            };
            match section {
                Section::Answer => answer.records.push(record),
                Section::Authority => answer.authority.push(record),
                Section::Additional => answer.additional.push(record),
            }
        }

        Outcome::Answer(answer)
    }
}

fn rcode(option: &Directive) -> Result<Rcode, Diagnostic> {
    let known = [
        Rcode::NoError,
        Rcode::NxDomain,
        Rcode::ServFail,
        Rcode::Refused,
        Rcode::NotImp,
        Rcode::FormErr,
    ];

    known
        .into_iter()
        .find(|code| option.args == [code.as_str()])
        .ok_or_else(|| {
            option.diagnostic(format_args!(
                "must be one of {}",
                known.map(Rcode::as_str).join(", ")
            ))
        })
}

fn parts(mut text: &str) -> Option<Vec<Part>> {
    let mut parts = Vec::new();
    while let Some((before, rest)) = text.split_once("{{") {
        let (action, after) = rest.split_once("}}")?;
        text = after;
        parts.push(Part::Text(before.to_string()));
        parts.push(match action.split_whitespace().collect::<Vec<_>>()[..] {
            [".Name"] => Part::Name,
            [".Zone"] => Part::Zone,
            [".Type"] => Part::Type,
            [".Class"] => Part::Text("IN".to_string()),
            ["index", ".Match", index] => Part::Match(index.parse().ok()?),
            [field] => Part::Group(field.strip_prefix(".Group.")?.to_string()),
            _ => return None,
        });
    }

    parts.push(Part::Text(text.to_string()));
    Some(parts)
}

fn render(
    parts: &[Part],
    name: &str,
    zone: &str,
    record_type: RecordType,
    captures: Option<&Captures<'_>>,
) -> String {
    let mut line = String::new();
    for part in parts {
        line += match part {
            Part::Text(text) => text,
            Part::Name => name,
            Part::Zone => zone,
            Part::Type => record_type.mnemonic().unwrap_or_default(),
            Part::Group(group) => captures.and_then(|all| all.named(group)).unwrap_or_default(),
            Part::Match(index) => captures
                .and_then(|all| all.groups().get(*index).copied())
                .unwrap_or_default(),
        };
    }

    line
}

/// Parses `NAME [TTL] [IN] TYPE DATA`.
fn record(line: &str, question: &[u8]) -> Option<Record> {
    let mut words = line.split([' ', '\t', '(', ')']).filter(|word| !word.is_empty());
    let owner: Name = words.next()?.parse().ok()?;

    let mut ttl = DEFAULT_TTL;
    let record_type = loop {
        match words.next()? {
            "IN" => {}
            // RFC 2181, section 8.
            word if word.starts_with(|c: char| c.is_ascii_digit()) => {
                ttl = word.parse::<i32>().ok()?.unsigned_abs()
            }
            word => break word,
        }
    };

    let data = match (record_type, &words.collect::<Vec<_>>()[..]) {
        ("A", [address]) => Data::A(address.parse().ok()?),
        ("AAAA", [address]) => Data::Aaaa(address.parse().ok()?),
        ("CNAME", [name]) => Data::Cname(name.parse().ok()?),
        ("PTR", [name]) => Data::Ptr(name.parse().ok()?),
        ("NS", [name]) => Data::Ns(name.parse().ok()?),
        // Refresh, retry and expire only concern secondary servers.
        ("SOA", [server, mailbox, serial, _, _, _, minimum]) => Data::Soa(Arc::new(Soa {
            zone: owner.clone(),
            server: server.parse().ok()?,
            mailbox: mailbox.parse().ok()?,
            serial: serial.parse().ok()?,
            minimum: minimum.parse().ok()?,
        })),
        _ => return None,
    };

    let is_question = owner.wire() == question || owner.to_string() == NameText::of(question).as_str();
    let owner = if is_question {
        Owner::Question
    } else {
        Owner::Name(owner)
    };
    Some(Record { owner, ttl, data })
}
