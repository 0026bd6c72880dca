//! Directives that prevent requests from reaching the backend.

use anyhow::{Context as _, Result, anyhow, bail};
use http::StatusCode;
use svcnet_nginx::{Block, Directive};

use super::super::values::networks;
use super::template;
use crate::routing::regex::Regex;
use crate::routing::rules::{AccessRule, Condition, Conditional, LocationMatch, Reply, Test};
use crate::routing::template::Template;

/// Whether ignoring the directive would let through requests that nginx would block.
pub(super) fn restricts(directive: &Directive) -> bool {
    let name = directive.name();
    let is_off = directive.words.get(1).is_some_and(|word| word == "off");

    match &directive.block {
        // Other code does not restrict access, unless it terminates the request.
        Some(Block::Code(code)) => {
            (name.starts_with("access_by_lua") && !only_sets_headers(code)) || code.contains("ngx.exit")
        }
        Some(Block::Directives(_)) if handles_cors_preflight(directive) => false,
        Some(Block::Directives(inner)) => name == "limit_except" || inner.iter().any(restricts),
        // Fail closed for an unknown kind of block.
        Some(_) => true,
        None => match name {
            "deny" | "return" | "satisfy" | "internal" | "limit_req" | "limit_conn"
            | "access_by_lua_file" => true,
            "auth_request_set" => false,
            "ssl_verify_client" => !is_off,
            "modsecurity_rules" => has_blocking_rules(&directive.words.join(" ")),
            _ => name.starts_with("auth_") && !is_off,
        },
    }
}

/// Whether Lua code only copies variables into response headers, like the example in the oauth2-proxy manual.
fn only_sets_headers(code: &str) -> bool {
    // With other quotes, escapes or comments, the string boundaries would be uncertain.
    if ["'", "\\", "--", "[["].iter().any(|mark| code.contains(mark)) {
        return false;
    }

    let outside_strings = code.split('"').step_by(2);
    outside_strings
        .flat_map(|part| part.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '.')))
        .all(is_harmless_word)
}

fn is_harmless_word(word: &str) -> bool {
    matches!(word, "" | ".." | "if" | "then" | "end" | "match" | "ngx.header") || word.starts_with("ngx.var.")
}

/// Detects manual CORS handling: `if ($request_method = OPTIONS) { add_header …; return 204; }`
fn handles_cors_preflight(directive: &Directive) -> bool {
    directive.words == ["if", "$request_method", "=", "OPTIONS"]
        && directive.inner().iter().all(|nested| {
            nested.words == ["return", "204"] || nested.words == ["return", "200"] || !restricts(nested)
        })
}

/// Whether a snippet with a syntax error may contain a restriction.
pub(super) fn may_restrict(text: &str) -> bool {
    let prefixes = [
        "deny",
        "return",
        "satisfy",
        "internal",
        "limit_",
        "auth_",
        "access_by_lua",
    ];

    text.split(|c: char| c.is_whitespace() || matches!(c, ';' | '{' | '}'))
        .any(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)))
}

/// Whether ModSecurity rules do more than log.
pub(crate) fn has_blocking_rules(rules: &str) -> bool {
    let mut words = rules
        .split_whitespace()
        .map(|word| word.trim_matches(['\'', '"', ';']));
    words.any(|word| word.eq_ignore_ascii_case("SecRuleEngine"))
        && words.next().is_some_and(|mode| mode.eq_ignore_ascii_case("On"))
}

/// Parses `allow` or `deny`. Returns `None` for Unix socket clients, which cannot exist here.
pub(super) fn rule(allows: bool, source: &str) -> Result<Option<AccessRule>> {
    let network = match source {
        "all" => None,
        "unix:" => return Ok(None),
        source => Some(networks(source)?.pop().context("no network is specified")?),
    };
    Ok(Some(AccessRule { allows, network }))
}

/// Parses a `return`, or an `if` that contains only a `return`.
pub(super) fn conditional_reply(directive: &Directive) -> Result<Conditional> {
    if directive.name() == "return" {
        let reply = reply(&directive.words[1..])?;
        return Ok(Conditional {
            condition: None,
            reply,
        });
    }

    match directive.inner() {
        [inner] if inner.name() == "return" => Ok(Conditional {
            condition: Some(condition(&directive.words[1..])?),
            reply: reply(&inner.words[1..])?,
        }),
        _ => Err(anyhow!("an `if` may only contain a `return`")),
    }
}

/// The response for a location that nginx itself would serve.
pub(super) fn not_found() -> Conditional {
    Conditional {
        condition: None,
        reply: Reply {
            status: StatusCode::NOT_FOUND,
            text: None,
        },
    }
}

fn reply(words: &[String]) -> Result<Reply> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (status, text) = match words.as_slice() {
        [url] if url.parse::<u16>().is_err() => ("302", Some(*url)),
        [status] => (*status, None),
        [status, text] => (*status, Some(*text)),
        _ => bail!("`return {}` is invalid", words.join(" ")),
    };
    let Ok(status) = status.parse::<StatusCode>() else {
        bail!("`return {}` is invalid", words.join(" "));
    };

    let text = match text.map(|text| Template::body(&text.replace("\\n", "\n"))) {
        Some(Ok(text)) => Some(text),
        // Only the status matters.
        Some(Err(_)) if !status.is_redirection() && !status.is_success() => None,
        Some(Err(error)) => return Err(error.into()),
        None => None,
    };

    Ok(Reply { status, text })
}

fn condition(words: &[String]) -> Result<Condition> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (value, operator, operand) = match words.as_slice() {
        [value] if value.starts_with('$') => (*value, "", ""),
        [value, operator, operand] if value.starts_with('$') => (*value, *operator, *operand),
        _ => bail!("the condition `{}` is not supported", words.join(" ")),
    };

    let (negated, operator) = match operator.strip_prefix('!') {
        Some(operator) => (true, operator),
        None => (false, operator),
    };

    let test = match operator {
        "" => Test::IsSet,
        "=" => Test::Equals(template(operand)?),
        "~" | "~*" => Test::Matches(Regex::parse(operand, operator == "~*")?),
        _ => bail!("the condition `{}` is not supported", words.join(" ")),
    };

    Ok(Condition {
        value: template(value)?,
        test,
        negated,
    })
}

pub(super) fn location(words: &[&str]) -> Result<LocationMatch> {
    Ok(match words {
        ["=", path] => LocationMatch::Exact((*path).to_string()),
        ["^~", path] => LocationMatch::Prefix {
            text: (*path).to_string(),
            is_final: true,
        },
        [operator @ ("~" | "~*"), pattern] => LocationMatch::Regex(Regex::parse(pattern, *operator == "~*")?),
        [path] if path.starts_with('/') => LocationMatch::Prefix {
            text: (*path).to_string(),
            is_final: false,
        },
        // nginx accepts the operator without a space after it.
        [word] if word.starts_with("~*") => LocationMatch::Regex(Regex::parse(&word[2..], true)?),
        [word] if word.starts_with('~') => LocationMatch::Regex(Regex::parse(&word[1..], false)?),
        [word] if word.starts_with('=') => LocationMatch::Exact(word[1..].to_string()),
        _ => bail!("`location {}` is not supported", words.join(" ")),
    })
}
