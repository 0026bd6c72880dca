//! URLs as Go's `net/url` parses them. The WHATWG rules of the crate `url` accept and normalize different ones.

use std::fmt::Write as _;

use super::text::quote;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    pub(crate) scheme: String,
    user: String,
    /// With the port.
    pub(crate) host: String,
    /// As written, like the remaining parts.
    path: String,
    opaque: String,
    query: String,
    fragment: String,
}

impl Url {
    /// An absolute URL or an absolute path.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::check(text)?;
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = unescape(fragment).and_then(|_| Self::parse_parts(rest, false));
        Ok(Self {
            fragment: fragment.into(),
            ..url.map_err(|problem| format!("parse {}: {problem}", quote(text)))?
        })
    }

    /// Like `ParseRequestURI`, for which `#` is an ordinary character.
    pub(crate) fn check(text: &str) -> Result<(), String> {
        Self::parse_parts(text, true)
            .map(drop)
            .map_err(|problem| format!("parse {}: {problem}", quote(text)))
    }

    fn parse_parts(text: &str, is_request: bool) -> Result<Self, String> {
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".into());
        }
        match text {
            "" => return Err("empty url".into()),
            "*" => {
                return Ok(Self {
                    path: text.into(),
                    ..Self::default()
                });
            }
            _ if text.starts_with(':') => return Err("missing protocol scheme".into()),
            _ => {}
        }

        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme.bytes().all(|byte| is_among(byte, "+-."))
        };
        let (scheme, rest) = text
            .split_once(':')
            .filter(|(scheme, _)| is_scheme(scheme))
            .unwrap_or(("", text));
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self {
            scheme: scheme.to_ascii_lowercase(),
            query: query.into(),
            ..Self::default()
        };
        if !path.starts_with('/') {
            url.opaque = path.into();
            return if scheme.is_empty() {
                Err("invalid URI for request".into())
            } else {
                Ok(url)
            };
        }

        if let Some(rest) = path.strip_prefix("//")
            && (!scheme.is_empty() || !(is_request || rest.starts_with('/')))
        {
            let authority;
            (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            url.host = parse_host(host)?;
            if !user.bytes().all(|byte| is_among(byte, "-._:~!$&'()*+,;=%@")) {
                return Err("net/url: invalid userinfo".into());
            }
            url.user = lossy(&unescape(user)?);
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
        let split = self
            .host
            .rsplit_once(':')
            .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
        let (name, port) = split.unwrap_or((&self.host, ""));
        (
            name.strip_prefix('[')
                .and_then(|name| name.strip_suffix(']'))
                .unwrap_or(name),
            port,
        )
    }

    pub(crate) fn escaped_path(&self) -> String {
        if self
            .path
            .bytes()
            .all(|byte| is_among(byte, "-_.~$&+,/:;=@!'()*[]%"))
        {
            return self.path.clone();
        }
        let mut escaped = String::new();
        for byte in unescape(&self.path).unwrap_or_default() {
            let _ = match is_among(byte, "-_.~$&+,/:;=@") {
                true => escaped.write_char(byte.into()),
                false => write!(escaped, "%{byte:02X}"),
            };
        }
        escaped
    }

    /// The parameters in their order, without the malformed ones.
    pub(crate) fn query(&self) -> impl Iterator<Item = (String, String)> {
        let decode = |text: &str| unescape(&text.replace('+', " ")).ok().map(|bytes| lossy(&bytes));
        self.query
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.contains(';'))
            .filter_map(move |pair| {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                Some((decode(name)?, decode(value)?))
            })
    }
}

fn parse_host(host: &str) -> Result<String, String> {
    let port = match host.starts_with('[') {
        true => &host[host.rfind(']').ok_or("missing ']' in host")? + 1..],
        false => host.rfind(':').map_or("", |colon| &host[colon..]),
    };
    let is_valid = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    if !port.is_empty() && !port.strip_prefix(':').is_some_and(is_valid) {
        return Err(format!("invalid port {} after host", quote(port)));
    }

    let decoded = lossy(&unescape(host)?);
    for (index, byte) in host.bytes().enumerate() {
        // Only `%` itself and bytes beyond ASCII may be escaped.
        if let (b'%', Some(escape)) = (byte, host.get(index..index + 3))
            && escape < "%8"
            && escape != "%25"
        {
            return Err(format!("invalid URL escape {}", quote(escape)));
        }
        if byte.is_ascii() && !is_among(byte, "-_.~!$&'()*+,;=:[]<>\"%") {
            return Err(format!(
                "invalid character {} in host name",
                quote(&host[index..=index])
            ));
        }
    }

    if let Some((address, _)) = decoded.strip_prefix('[').and_then(|rest| rest.rsplit_once(']'))
        && address
            .split('%')
            .next()
            .is_none_or(|address| address.parse::<std::net::Ipv6Addr>().is_err())
    {
        return Err(format!(
            "invalid host: ParseAddr({}): unable to parse IP",
            quote(address)
        ));
    }
    Ok(decoded)
}

/// Whether the byte is a letter, a digit, or one of the symbols.
fn is_among(byte: u8, symbols: &str) -> bool {
    byte.is_ascii_alphanumeric() || symbols.as_bytes().contains(&byte)
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let mut decoded = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        if *first != b'%' {
            decoded.push(*first);
            rest = after;
            continue;
        }

        let digit = |index: usize| char::from(*after.get(index)?).to_digit(16);
        let (Some(high), Some(low)) = (digit(0), digit(1)) else {
            return Err(format!(
                "invalid URL escape {}",
                quote(&lossy(&rest[..rest.len().min(3)]))
            ));
        };
        decoded.push((high * 16 + low) as u8);
        rest = &after[2..];
    }
    Ok(decoded)
}
