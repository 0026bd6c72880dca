//! URLs as Go's `net/url` parses them. The WHATWG rules of the crate `url` accept and normalize different
//! ones.

use std::fmt::Write as _;

use super::error::ScalarError;
use super::text::quote;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    pub(crate) scheme: String,
    user: String,
    /// The host, including the port.
    pub(crate) host: String,
    /// This field and the following ones keep their percent-encoding.
    path: String,
    opaque: String,
    query: String,
    fragment: String,
}

/// The Go function to emulate.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Parse,
    ParseRequestUri,
}

impl Url {
    /// An absolute URL or an absolute path.
    pub(crate) fn parse(text: &str) -> Result<Self, ScalarError> {
        Self::check(text)?;

        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        unescape(fragment).map_err(|error| parse_error(text, &error))?;
        let mut url = Self::parse_parts(rest, Mode::Parse).map_err(|error| parse_error(text, &error))?;
        url.fragment = fragment.into();

        Ok(url)
    }

    /// Like `ParseRequestURI`, for which `#` is an ordinary character.
    pub(crate) fn check(text: &str) -> Result<(), ScalarError> {
        match Self::parse_parts(text, Mode::ParseRequestUri) {
            Ok(_) => Ok(()),
            Err(error) => Err(parse_error(text, &error)),
        }
    }

    fn parse_parts(text: &str, mode: Mode) -> Result<Self, ScalarError> {
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".into());
        }
        if text.is_empty() {
            return Err("empty url".into());
        }
        if text == "*" {
            return Ok(Self {
                path: text.into(),
                ..Self::default()
            });
        }

        let (scheme, rest) = match text.split_once(':') {
            Some(("", _)) => return Err("missing protocol scheme".into()),
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            _ => ("", text),
        };
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self {
            scheme: scheme.to_ascii_lowercase(),
            query: query.into(),
            ..Self::default()
        };

        if !path.starts_with('/') {
            if scheme.is_empty() {
                return Err("invalid URI for request".into());
            }
            url.opaque = path.into();
            return Ok(url);
        }

        if let Some(rest) = path.strip_prefix("//")
            && (!scheme.is_empty() || (mode == Mode::Parse && !rest.starts_with('/')))
        {
            let (authority, after) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            path = after;

            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            url.host = parse_host(host)?;

            let is_valid_user = user
                .bytes()
                .all(|byte| is_alphanumeric_or(byte, "-._:~!$&'()*+,;=%@"));
            if !is_valid_user {
                return Err("net/url: invalid userinfo".into());
            }
            let user = unescape(user)?;
            url.user = to_string_lossy(&user);
        }

        unescape(path)?;
        url.path = path.into();
        Ok(url)
    }

    pub(crate) fn bytes(&self) -> usize {
        let parts = [
            &self.scheme,
            &self.user,
            &self.host,
            &self.path,
            &self.opaque,
            &self.query,
            &self.fragment,
        ];
        parts.into_iter().map(String::len).sum()
    }

    pub(crate) fn hostname_and_port(&self) -> (&str, &str) {
        let (name, port) = match self.host.rsplit_once(':') {
            Some((name, port)) if is_port(port) => (name, port),
            _ => (self.host.as_str(), ""),
        };

        let unbracketed = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
        (unbracketed.unwrap_or(name), port)
    }

    pub(crate) fn escaped_path(&self) -> String {
        let is_escaped = self
            .path
            .bytes()
            .all(|byte| is_alphanumeric_or(byte, "-_.~$&+,/:;=@!'()*[]%"));
        if is_escaped {
            return self.path.clone();
        }

        let mut escaped = String::new();
        for byte in unescape(&self.path).unwrap_or_default() {
            if is_alphanumeric_or(byte, "-_.~$&+,/:;=@") {
                escaped.push(byte.into());
            } else {
                let _ = write!(escaped, "%{byte:02X}");
            }
        }

        escaped
    }

    /// The parameters in their order, without the malformed ones.
    pub(crate) fn query(&self) -> impl Iterator<Item = (String, String)> {
        self.query
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.contains(';'))
            .filter_map(|pair| {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                let name = unescape_query(name)?;
                let value = unescape_query(value)?;
                Some((name, value))
            })
    }
}

fn parse_error(url: &str, cause: &ScalarError) -> ScalarError {
    format!("parse {}: {cause}", quote(url)).into()
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.bytes().all(|byte| is_alphanumeric_or(byte, "+-."))
}

/// An empty port is valid.
fn is_port(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn parse_host(host: &str) -> Result<String, ScalarError> {
    let port = if host.starts_with('[') {
        let bracket = host.rfind(']').ok_or("missing ']' in host")?;
        &host[bracket + 1..]
    } else {
        host.rfind(':').map_or("", |colon| &host[colon..])
    };
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_port) {
        return Err(format!("invalid port {} after host", quote(port)).into());
    }

    let bytes = unescape(host)?;
    let decoded = to_string_lossy(&bytes);
    for (index, byte) in host.bytes().enumerate() {
        // Only `%` itself and bytes beyond ASCII may be escaped.
        if byte == b'%'
            && let Some(escape) = host.get(index..index + 3)
            && escape < "%8"
            && escape != "%25"
        {
            return Err(format!("invalid URL escape {}", quote(escape)).into());
        }
        if byte.is_ascii() && !is_alphanumeric_or(byte, "-_.~!$&'()*+,;=:[]<>\"%") {
            return Err(format!("invalid character {} in host name", quote(&host[index..=index])).into());
        }
    }

    if let Some(rest) = decoded.strip_prefix('[')
        && let Some((literal, _)) = rest.rsplit_once(']')
    {
        let (address, _zone) = literal.split_once('%').unwrap_or((literal, ""));
        if address.parse::<std::net::Ipv6Addr>().is_err() {
            return Err(format!("invalid host: ParseAddr({}): unable to parse IP", quote(literal)).into());
        }
    }

    Ok(decoded)
}

/// Whether the byte is a letter, a digit, or one of the symbols.
fn is_alphanumeric_or(byte: u8, symbols: &str) -> bool {
    byte.is_ascii_alphanumeric() || symbols.as_bytes().contains(&byte)
}

fn to_string_lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn unescape_query(text: &str) -> Option<String> {
    let bytes = unescape(&text.replace('+', " ")).ok()?;
    Some(to_string_lossy(&bytes))
}

fn unescape(text: &str) -> Result<Vec<u8>, ScalarError> {
    let mut decoded = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        if *first != b'%' {
            decoded.push(*first);
            rest = after;
            continue;
        }

        let Some(byte) = hex_byte(after) else {
            let escape = to_string_lossy(&rest[..rest.len().min(3)]);
            return Err(format!("invalid URL escape {}", quote(&escape)).into());
        };
        decoded.push(byte);
        rest = &after[2..];
    }

    Ok(decoded)
}

/// Decodes the first two bytes as hexadecimal digits.
fn hex_byte(digits: &[u8]) -> Option<u8> {
    let [high, low, ..] = digits else {
        return None;
    };

    let high = char::from(*high).to_digit(16)?;
    let low = char::from(*low).to_digit(16)?;
    Some((high * 16 + low) as u8)
}
