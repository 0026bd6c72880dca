//! Chooses the proxy for a URL from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.

use std::fmt;
use std::net::IpAddr;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use super::{host, is_https, parse_url, port};

/// The values of the variables, which may contain passwords.
#[derive(Clone, Default)]
pub(crate) struct Proxies {
    https: Option<String>,
    http: Option<String>,
    no_proxy: Option<String>,
}

pub(super) struct Proxy {
    pub(super) url: Uri,
    /// The value of the header `Proxy-Authorization`.
    pub(super) authorization: Option<String>,
}

impl Proxies {
    pub(crate) fn read(environment: impl Fn(&str) -> Option<String>) -> Self {
        Self {
            https: variable(&environment, "HTTPS_PROXY"),
            http: variable(&environment, "HTTP_PROXY"),
            no_proxy: variable(&environment, "NO_PROXY"),
        }
    }

    pub(super) fn choose(&self, url: &Uri) -> anyhow::Result<Option<Proxy>> {
        let (name, value) = if is_https(url) {
            ("HTTPS_PROXY", &self.https)
        } else {
            ("HTTP_PROXY", &self.http)
        };
        let Some(value) = value else {
            return Ok(None);
        };

        // Loopback addresses would refer to the proxy's own host.
        let list = self.no_proxy.as_deref().unwrap_or_default();
        let is_direct = list
            .split([',', ' '])
            .chain(["localhost", "127.0.0.0/8", "::1"])
            .any(|entry| matches_no_proxy(url, entry));
        if is_direct {
            return Ok(None);
        }

        let proxy = Proxy::parse(value)
            .with_context(|| format!("{name} must have the form http://[USER:PASSWORD@]HOST:PORT"))?;
        Ok(Some(proxy))
    }
}

impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proxies")
    }
}

impl Proxy {
    fn parse(value: &str) -> Option<Self> {
        let rest = value.strip_prefix("http://").unwrap_or(value);
        if rest.contains("://") {
            return None;
        }

        let (authorization, address) = match rest.rsplit_once('@') {
            Some((credentials, address)) => {
                let credentials: Vec<u8> = percent_decode_str(credentials).collect();
                (Some(format!("Basic {}", STANDARD.encode(credentials))), address)
            }
            None => (None, rest),
        };
        let url = parse_url(&format!("http://{address}")).ok()?;
        Some(Self { url, authorization })
    }
}

/// Returns a variable that is not empty, by its name in upper or lower case.
fn variable(environment: &impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    for name in [name, &name.to_lowercase()] {
        if let Some(value) = environment(name)
            && !value.trim().is_empty()
        {
            return Some(value.trim().to_string());
        }
    }
    None
}

/// Whether an entry of `NO_PROXY` matches: `*`, a network, or an address or domain with an optional port. A
/// domain includes its subdomains.
fn matches_no_proxy(url: &Uri, entry: &str) -> bool {
    let host = host(url).to_lowercase();
    let address = host.parse::<IpAddr>().ok();
    if entry == "*" {
        return true;
    }
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }

    let entry = entry.strip_suffix(&format!(":{}", port(url))).unwrap_or(entry);
    if address.is_some() {
        return entry.trim_matches(['[', ']']).parse().ok() == address;
    }
    let domain = entry.trim_start_matches(['*', '.']).to_lowercase();
    !domain.is_empty() && (host == domain || host.ends_with(&format!(".{domain}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(proxy: &str, no_proxy: &str, url: &str) -> anyhow::Result<Option<Proxy>> {
        let proxies = Proxies::read(|name| match name {
            "https_proxy" => Some(proxy.to_string()),
            "NO_PROXY" => Some(no_proxy.to_string()),
            _ => None,
        });
        proxies.choose(&url.parse().unwrap())
    }

    #[test]
    fn no_proxy_exempts_domains_addresses_and_networks() {
        for (no_proxy, url, is_proxied) in [
            ("", "https://dl.example", true),
            ("", "http://dl.example", false),
            ("", "https://127.0.0.1:8443", false),
            ("*", "https://dl.example", false),
            ("a.test, .EXAMPLE", "https://dl.example", false),
            ("l.example", "https://dl.example", true),
            ("dl.example:443", "https://dl.example", false),
            ("dl.example:8443", "https://dl.example", true),
            ("192.0.2.0/24", "https://192.0.2.7", false),
            ("2.7", "https://192.0.2.7", true),
            ("2001:db8::1", "https://[2001:db8::1]", false),
        ] {
            let chosen = choose("proxy.test:3128", no_proxy, url).unwrap();
            assert_eq!(chosen.is_some(), is_proxied, "{no_proxy} {url}");
        }
    }

    #[test]
    fn an_unsupported_proxy_is_reported_without_its_password() {
        let error = choose("socks5://me:secret@proxy.test", "", "https://dl.example").err();
        assert_eq!(
            format!("{:#}", error.unwrap()),
            "HTTPS_PROXY must have the form http://[USER:PASSWORD@]HOST:PORT"
        );
    }
}
