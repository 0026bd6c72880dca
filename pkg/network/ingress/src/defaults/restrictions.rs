//! Options of the ConfigMap that restrict access to all Ingresses.

use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderName, header};
use ipnet::IpNet;

use crate::annotations::snippet::restriction::blocks_attacks;
use crate::annotations::snippet::{self, SnippetContext};
use crate::annotations::values::{boolean, list, networks, owned};
use crate::annotations::{Effect, Finding, snippet_effect};
use crate::regex::Regex;
use crate::request::Request;
use crate::rules::{AccessRule, Rules};
use crate::settings::{HeaderChange, Timeouts};

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Restrictions {
    /// For Ingresses without the annotation of the same name.
    pub allowed: Vec<IpNet>,
    pub denied: Vec<IpNet>,
    /// Blocked for all Ingresses: client addresses, and values of `User-Agent` and `Referer`.
    pub blocked: Vec<IpNet>,
    pub user_agents: Vec<Pattern>,
    pub referers: Vec<Pattern>,
    /// An Ingress whose annotations contain one of these words is closed.
    pub words: Vec<String>,
    pub http_rules: Vec<AccessRule>,
    pub server_rules: Arc<Rules>,
    pub path_rules: Arc<Rules>,
    /// The changes to responses in the same snippets.
    pub server_headers: Vec<HeaderChange>,
    pub path_headers: Vec<HeaderChange>,
    /// Options that restrict access and are not supported. Some of them close the paths of all Ingresses.
    pub refused: Vec<Finding>,
}

/// As in a `map` of nginx: case-insensitive text, or a regular expression after `~` or `~*`.
#[derive(Debug, Clone, PartialEq)]
pub enum Pattern {
    Text(String),
    Regex(Regex),
}

impl Restrictions {
    /// `None` if the option restricts no access.
    pub(super) fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let effect = match key {
            "whitelist-source-range" => read(&mut self.allowed, networks(value)),
            "denylist-source-range" => read(&mut self.denied, networks(value)),
            "block-cidrs" => read(&mut self.blocked, networks(value)),
            "block-user-agents" => read(&mut self.user_agents, list(value, Pattern::parse)),
            "block-referers" => read(&mut self.referers, list(value, Pattern::parse)),
            "annotation-value-word-blocklist" => read(&mut self.words, list(value, owned)),
            "http-snippet" | "server-snippet" | "location-snippet" => {
                return Some(self.add_snippet(key, value));
            }
            // Without blocking rules, it only logs.
            "modsecurity-snippet" if blocks_attacks(value) => Effect::refused(NO_WAF, false),
            "enable-modsecurity" if boolean(value) == Ok(true) => Effect::refused(NO_WAF, false),
            _ => return None,
        };
        Some(self.report(key, effect, true))
    }

    fn report(&mut self, key: &str, effect: Effect, restricts: bool) -> Result<(), String> {
        let Effect::Refused { reason, .. } = &effect else {
            return Ok(());
        };
        let reason = reason.clone();
        if restricts {
            let name = key.to_string();
            self.refused.push(Finding { name, effect });
        }
        Err(reason)
    }

    fn add_snippet(&mut self, key: &str, value: &str) -> Result<(), String> {
        let place = match key {
            "http-snippet" => SnippetContext::Http,
            "server-snippet" => SnippetContext::Server,
            _ => SnippetContext::Path,
        };
        let mut snippet = snippet::read(value, place);
        let changes_requests = !snippet.request.is_empty() || !snippet.copied_headers.is_empty();
        if changes_requests || snippet.timeouts != Timeouts::default() || snippet.body_max.is_some() {
            let reason = "headers of requests, timeouts and sizes are only supported in annotations";
            snippet.refused.get_or_insert(reason.to_string());
            snippet.response.clear();
        }
        if snippet.satisfy_any.is_some() {
            let reason = "`satisfy` is only supported in annotations";
            snippet.rules.closed.get_or_insert(reason.to_string());
        }
        let effect = snippet_effect(&snippet);
        let closes_some = snippet
            .rules
            .locations
            .iter()
            .any(|location| location.rules.closed.is_some());
        let restricts = snippet.rules.closed.is_some() || closes_some;
        match place {
            SnippetContext::Http => self.http_rules = snippet.rules.access,
            SnippetContext::Server => {
                (self.server_rules, self.server_headers) = (snippet.rules.into(), snippet.response)
            }
            SnippetContext::Path => {
                (self.path_rules, self.path_headers) = (snippet.rules.into(), snippet.response)
            }
        }
        self.report(key, effect, restricts)
    }

    /// Why the paths of all Ingresses are closed.
    pub fn closed(&self) -> Option<&Finding> {
        let closes = |finding: &&Finding| matches!(finding.effect, Effect::Refused { closes: true, .. });
        self.refused.iter().find(closes)
    }

    /// The option that blocks a request.
    pub fn blocks(&self, request: &Request<'_>) -> Option<&'static str> {
        let matches = |patterns: &[Pattern], name: HeaderName| {
            // Most clusters have no such options.
            let given = || {
                request
                    .headers
                    .get(name)
                    .map_or(&[][..], |value| value.as_bytes())
            };
            !patterns.is_empty() && {
                let text = String::from_utf8_lossy(given());
                patterns.iter().any(|pattern| pattern.matches(&text))
            }
        };
        if self.blocks_client(request.client) {
            Some("block-cidrs")
        } else if matches(&self.user_agents, header::USER_AGENT) {
            Some("block-user-agents")
        } else if matches(&self.referers, header::REFERER) {
            Some("block-referers")
        } else {
            None
        }
    }

    fn blocks_client(&self, client: IpAddr) -> bool {
        self.blocked.iter().any(|network| network.contains(&client))
    }
}

pub(super) const NO_WAF: &str = "there is no web application firewall";

fn read<T>(list: &mut Vec<T>, parsed: Result<Vec<T>, String>) -> Effect {
    match parsed {
        Ok(parsed) => {
            *list = parsed;
            Effect::Served
        }
        Err(reason) => Effect::refused(reason, true),
    }
}

impl Pattern {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        Ok(match (text.strip_prefix("~*"), text.strip_prefix('~')) {
            (Some(pattern), _) => Self::Regex(Regex::new(pattern, true)?),
            (None, Some(pattern)) => Self::Regex(Regex::new(pattern, false)?),
            (None, None) => Self::Text(text.trim_matches(['"', '\'']).to_string()),
        })
    }

    pub(crate) fn matches(&self, text: &str) -> bool {
        match self {
            Self::Text(wanted) => wanted.eq_ignore_ascii_case(text),
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}
