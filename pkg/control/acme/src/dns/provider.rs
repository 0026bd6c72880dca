//! The DNS provider, as the Secret `kube-system/svcnet-acme-dns` configures it.
//!
//! Errors name keys, and never repeat their values: they appear in logs and Events. For the same reason, no
//! type with credentials implements `Debug`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::NAMESPACE_SYSTEM;

use super::authority::NameServers;
use super::cloudflare::Cloudflare;
use super::httpreq::Httpreq;
use super::record::Record;
use super::rfc2136::Rfc2136;
use super::transport::PORT;
use crate::plan::Error;
use crate::secret::Secret;

const COMMON_KEYS: [&str; 3] = ["provider", "nameservers", "propagation-timeout"];
const PROPAGATION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(120);
const PROPAGATION_SECONDS_MAX: u64 = 3600;

#[derive(PartialEq)]
pub(crate) struct Provider {
    backend: Backend,
    pub(crate) name_servers: NameServers,
    pub(crate) propagation_timeout: Duration,
    /// The version of the Secret.
    pub(crate) version: String,
}

#[derive(PartialEq)]
enum Backend {
    Cloudflare(Cloudflare),
    Rfc2136(Rfc2136),
    Httpreq(Httpreq),
}

pub(crate) fn secret_key() -> ObjectKey {
    ObjectKey::new(NAMESPACE_SYSTEM, "svcnet-acme-dns")
}

impl Provider {
    pub(crate) fn parse(secret: &Secret) -> anyhow::Result<Self> {
        let backend = match secret.text("provider").as_str() {
            "cloudflare" => {
                check_keys(secret, Cloudflare::KEYS)?;
                Backend::Cloudflare(Cloudflare::parse(secret)?)
            }
            "rfc2136" => {
                check_keys(secret, Rfc2136::KEYS)?;
                Backend::Rfc2136(Rfc2136::parse(secret)?)
            }
            "httpreq" => {
                check_keys(secret, Httpreq::KEYS)?;
                Backend::Httpreq(Httpreq::parse(secret)?)
            }
            _ => bail!("provider must be cloudflare, rfc2136 or httpreq"),
        };

        Ok(Self {
            backend,
            name_servers: parse_name_servers(&secret.text("nameservers"))?,
            propagation_timeout: parse_timeout(&secret.text("propagation-timeout"))?,
            version: secret.version().to_string(),
        })
    }

    /// Adds a record, and keeps the others of its name. It succeeds if the record exists already.
    pub(crate) async fn create(&self, record: &Record) -> Result<(), Error> {
        match &self.backend {
            Backend::Cloudflare(cloudflare) => cloudflare.create(record).await,
            Backend::Rfc2136(server) => server.create(record).await,
            Backend::Httpreq(endpoint) => endpoint.send("present", record).await,
        }
    }

    /// Removes a record, and keeps the others of its name. It succeeds if the record does not exist.
    pub(crate) async fn remove(&self, record: &Record) -> Result<(), Error> {
        match &self.backend {
            Backend::Cloudflare(cloudflare) => cloudflare.remove(record).await,
            Backend::Rfc2136(server) => server.remove(record).await,
            Backend::Httpreq(endpoint) => endpoint.send("cleanup", record).await,
        }
    }

    /// The wait after the name servers have a record. With anycast, the CA reaches other instances of them.
    pub(crate) fn settling_delay(&self) -> Duration {
        if self.name_servers == NameServers::None {
            return Duration::ZERO;
        }

        match self.backend {
            Backend::Cloudflare(_) | Backend::Httpreq(_) => Duration::from_secs(10),
            Backend::Rfc2136(_) => Duration::from_secs(2),
        }
    }
}

fn check_keys(secret: &Secret, known: &[&str]) -> anyhow::Result<()> {
    let unknown: Vec<&str> = secret
        .keys()
        .filter(|key| !known.contains(key) && !COMMON_KEYS.contains(key))
        .collect();
    ensure!(
        unknown.is_empty(),
        "it has unknown keys ({}); this provider has {}, and all providers have {}",
        unknown.join(", "),
        known.join(", "),
        COMMON_KEYS.join(", ")
    );
    Ok(())
}

fn parse_name_servers(text: &str) -> anyhow::Result<NameServers> {
    match text {
        "" => return Ok(NameServers::Authoritative),
        "none" => return Ok(NameServers::None),
        _ => {}
    }

    let mut addresses = Vec::new();
    for part in text.split(',').map(str::trim) {
        let address = match part.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, PORT),
            Err(_) => part.parse::<SocketAddr>().ok().context(
                "nameservers must be none, or IP addresses with optional ports, separated by commas",
            )?,
        };
        addresses.push(address);
    }
    Ok(NameServers::Listed(addresses))
}

fn parse_timeout(text: &str) -> anyhow::Result<Duration> {
    if text.is_empty() {
        return Ok(PROPAGATION_TIMEOUT_DEFAULT);
    }

    match text.parse::<u64>() {
        Ok(seconds @ 1..=PROPAGATION_SECONDS_MAX) => Ok(Duration::from_secs(seconds)),
        _ => bail!("propagation-timeout must be a number of seconds from 1 to {PROPAGATION_SECONDS_MAX}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses entries `KEY=VALUE` that are separated by spaces.
    fn parse(entries: &str) -> anyhow::Result<Provider> {
        let mut secret = Secret::opaque("dns");
        for (key, value) in entries.split(' ').filter_map(|entry| entry.split_once('=')) {
            secret.set_data(key, value.as_bytes());
        }
        Provider::parse(&secret)
    }

    #[test]
    fn valid_settings_are_accepted() {
        for entries in [
            "provider=cloudflare api-token=abc\n",
            "provider=rfc2136 server=ns.test tsig-key-name=acme. tsig-secret=YWJj nameservers=none",
            "provider=rfc2136 server=[::1]:5353 tsig-key-name=a tsig-secret=YWJj tsig-algorithm=HMAC-SHA512.",
            "provider=rfc2136 server=fd00::1 tsig-key-name=a tsig-secret=YWJj nameservers=::1,10.0.0.1:54",
            "provider=httpreq endpoint=http://10.0.0.1:8080/dns/ mode=RAW username=a password=b",
        ] {
            assert!(parse(entries).is_ok(), "{entries}");
        }
    }

    #[test]
    fn entries_may_be_files_from_windows() {
        let entries = "provider=rfc2136 server=ns.test tsig-key-name=a tsig-secret=";
        let expected = parse(&format!("{entries}YWJj")).unwrap();
        for value in ["\u{feff}YWJj\r\n", "Y\0W\0J\0j\0\r\0\n\0"] {
            assert!(
                parse(&format!("{entries}{value}")).unwrap() == expected,
                "{value:?}"
            );
        }
    }

    #[test]
    fn all_unknown_keys_are_reported_at_once() {
        let error = parse("provider=rfc2136 nameserver=a tsigKeyName=b")
            .err()
            .unwrap();
        let expected = "it has unknown keys (nameserver, tsigKeyName); this provider has server, ";
        assert!(error.to_string().starts_with(expected), "{error}");
    }

    #[test]
    fn an_error_names_the_key_and_never_a_value() {
        let rfc2136 = "provider=rfc2136 server=ns.test tsig-key-name=a tsig-secret=YWJj";
        let cloudflare = "provider=cloudflare api-token=hush";
        let httpreq = "provider=httpreq endpoint=https://a.test";

        for (valid, entry) in [
            (cloudflare, "provider=hush"),
            (cloudflare, "api-token="),
            (cloudflare, "api-token=hush\nhush"),
            (cloudflare, "apitoken=hush"),
            (cloudflare, "api-url=http://hush.test"),
            (cloudflare, "ca.crt=hush"),
            (cloudflare, "nameservers=hush"),
            (cloudflare, "propagation-timeout=2147483648"),
            (rfc2136, "server=hush:port"),
            (rfc2136, "tsig-key-name="),
            (rfc2136, "tsig-secret=hush!"),
            (rfc2136, "tsig-algorithm=hmac-md5"),
            (httpreq, "endpoint=https://user:hush@a.test"),
            (httpreq, "endpoint=https://a.test/?key=hush"),
            (httpreq, "mode=hush"),
            (httpreq, "password=hush"),
        ] {
            let error = parse(&format!("{valid} {entry}")).err().unwrap();
            let message = format!("{error:#}");

            let (key, _) = entry.split_once('=').unwrap();
            assert!(
                message.contains(key) && !message.contains("hush"),
                "{entry}: {message}"
            );
        }
    }
}
