//! Renews a node's certificate through the API before it expires. The old certificate authenticates the
//! request.
//!
//! The server's clock decides when a certificate expires, so it also decides when the renewal is due. This
//! host's clock may be wrong.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use crate::backoff::Backoff;
use crate::client::node_kubeconfig::NodeKubeconfig;
pub use crate::compat::renew::*;
use crate::membership::join::generate_key_and_csr;
use crate::reason;

/// The server backdates certificates by this much, because clocks differ.
const BACKDATE_MARGIN: Duration = Duration::from_secs(24 * 60 * 60);
/// A certificate is renewed when this fraction of its lifetime remains.
const REMAINING_FRACTION: u64 = 3;
/// Upper bound between checks for certificate expiry, because clocks jump and files change.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(200);
const SERVER_TIME_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize)]
struct RenewResponse {
    certificate: String,
}

/// The validity period of a certificate, in seconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Validity {
    issued: u64,
    not_after: u64,
}

impl Validity {
    fn of(kubeconfig: &Path) -> Option<Self> {
        let node = NodeKubeconfig::read(kubeconfig)?;
        let der = CertificateDer::from_pem_slice(node.certificate.as_bytes()).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;

        let validity = certificate.validity();
        let not_before = u64::try_from(validity.not_before.timestamp()).ok()?;
        let not_after = u64::try_from(validity.not_after.timestamp()).ok()?;
        Some(Self {
            issued: not_before.saturating_add(BACKDATE_MARGIN.as_secs()),
            not_after,
        })
    }

    /// The time until the renewal is due; zero if it is.
    fn due_in(self, now: u64) -> Duration {
        // The server's clock was ahead when it issued the certificate.
        if self.issued > now.saturating_add(BACKDATE_MARGIN.as_secs()) {
            return Duration::ZERO;
        }

        let lifetime = self.not_after.saturating_sub(self.issued);
        let due = self.not_after.saturating_sub(lifetime / REMAINING_FRACTION);
        Duration::from_secs(due.saturating_sub(now))
    }
}

fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

/// Returns the server's time in seconds since the Unix epoch, from the `Date` header.
pub async fn server_time(client: &kube::Client) -> Option<u64> {
    let request = http::Request::get("/version")
        .body(kube::client::Body::empty())
        .ok()?;
    let response = tokio::time::timeout(SERVER_TIME_TIMEOUT, client.send(request))
        .await
        .ok()?
        .ok()?;

    let date = response.headers().get(http::header::DATE)?;
    let time = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date.as_bytes());
    u64::try_from(time.ok()?.as_second()).ok()
}

/// Whether the certificate has expired by this host's clock. The server may still accept it.
pub fn has_expired(kubeconfig: &Path) -> bool {
    expired_at(kubeconfig).is_some()
}

/// When the certificate of a kubeconfig expired by this host's clock; none if it has not.
pub fn expired_at(kubeconfig: &Path) -> Option<Timestamp> {
    let not_after = Validity::of(kubeconfig)?.not_after;
    if not_after > now() {
        return None;
    }

    Timestamp::from_second(i64::try_from(not_after).ok()?).ok()
}

/// The user name in the certificate of a kubeconfig.
pub fn user(kubeconfig: &Path) -> Option<String> {
    NodeKubeconfig::read(kubeconfig)?.user()
}

/// Renews the certificate in a node's kubeconfig whenever it is due, until shutdown.
pub async fn keep(
    client: kube::Client,
    kubeconfig: PathBuf,
    node: String,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    let mut delay = Duration::ZERO;
    while shutdown
        .run_until_cancelled(tokio::time::sleep(delay))
        .await
        .is_some()
    {
        match renew_if_due(&client, &kubeconfig, &node, &shutdown).await {
            Ok(next_check) => {
                delay = next_check;
                backoff.reset();
            }
            Err(error) => {
                delay = backoff.failed("cannot renew the node's certificate, retrying", &reason(&*error));
            }
        }
    }
    Ok(())
}

/// Returns the time until the next check.
async fn renew_if_due(
    client: &kube::Client,
    kubeconfig: &Path,
    node: &str,
    shutdown: &CancellationToken,
) -> anyhow::Result<Duration> {
    let Some(server_time) = shutdown.run_until_cancelled(server_time(client)).await else {
        return Ok(Duration::ZERO);
    };
    let now = server_time.unwrap_or_else(now);
    if due_in(kubeconfig, now).is_zero() {
        renew(client, kubeconfig, node).await?;
        tracing::info!(node, "renewed the node's certificate");
    }

    let interval_max = if server_time.is_some() {
        CHECK_INTERVAL_MAX
    } else {
        RETRY_MAX
    };
    Ok(match due_in(kubeconfig, now) {
        // The new certificate is due too, so a clock is wrong, and another renewal would not help.
        Duration::ZERO => interval_max,
        due => due.clamp(CHECK_INTERVAL_MIN, interval_max),
    })
}

/// The time until the renewal is due. Zero if the certificate is unreadable.
fn due_in(kubeconfig: &Path, now: u64) -> Duration {
    Validity::of(kubeconfig).map_or(Duration::ZERO, |validity| validity.due_in(now))
}

/// Replaces the servers in a node's kubeconfig with others of the same cluster, separated by commas.
pub fn set_servers(kubeconfig: &Path, server: &str) -> anyhow::Result<()> {
    let previous = read(kubeconfig)?;
    let server = server.to_string();
    write(kubeconfig, &NodeKubeconfig { server, ..previous })
}

/// Replaces the certificate and its key. After an error, the old ones stay.
pub async fn renew(client: &kube::Client, kubeconfig: &Path, node: &str) -> anyhow::Result<()> {
    let previous = read(kubeconfig)?;
    let (key, csr) = generate_key_and_csr(node).context("cannot create a key for this node")?;

    let request = http::Request::post("/svcnet/v1/renew")
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(serde_json::json!({"csr": csr}).to_string().into_bytes())?;
    let RenewResponse { certificate } = client
        .request(request)
        .await
        .context("the server refuses to renew the certificate")?;

    let renewed = NodeKubeconfig {
        certificate,
        key: key.serialize_pem(),
        ..previous
    };
    write(kubeconfig, &renewed)
}

fn read(path: &Path) -> anyhow::Result<NodeKubeconfig> {
    NodeKubeconfig::read(path).with_context(|| {
        let path = path.display();
        format!("{path} contains no node certificate to renew; delete it, and join again with a token")
    })
}

fn write(path: &Path, kubeconfig: &NodeKubeconfig) -> anyhow::Result<()> {
    kubeconfig
        .write(path)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn new_servers_keep_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig.yaml");
        let expected_path = dir.path().join("wanted.yaml");
        let pair = rcgen::generate_simple_self_signed(vec!["n1".to_string()]).unwrap();
        let certificate = pair.cert.pem();
        let key = pair.signing_key.serialize_pem();

        let both = "https://192.0.2.1:6443,https://192.0.2.2:6443";
        let mut kubeconfig = NodeKubeconfig {
            server: "https://192.0.2.1:6443".to_string(),
            ca: STANDARD.encode(&certificate),
            certificate,
            key,
        };
        kubeconfig.write(&path).unwrap();

        kubeconfig.server = both.to_string();
        kubeconfig.write(&expected_path).unwrap();

        set_servers(&path, both).unwrap();

        let expected = std::fs::read_to_string(&expected_path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
    }

    /// Checks a certificate that is valid between two years, against a server whose clock shows `date` and
    /// that issues the same certificate again. Returns the number of renewals.
    async fn renewals(valid: std::ops::Range<i32>, date: &'static str) -> usize {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(valid.start, 1, 1);
        params.not_after = rcgen::date_time_ymd(valid.end, 1, 1);

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig.yaml");
        let certificate = params.self_signed(&key).unwrap().pem();
        let kubeconfig = NodeKubeconfig {
            server: "https://192.0.2.1:6443".to_string(),
            ca: STANDARD.encode(&certificate),
            certificate,
            key: key.serialize_pem(),
        };
        kubeconfig.write(&path).unwrap();

        let (renewed, count) = std::sync::mpsc::channel();
        let response = serde_json::json!({"certificate": kubeconfig.certificate}).to_string();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            if request.method() == http::Method::POST {
                renewed.send(()).unwrap();
            }
            let body = kube::client::Body::from(response.clone().into_bytes());
            std::future::ready(
                http::Response::builder()
                    .header(http::header::DATE, date)
                    .body(body),
            )
        });

        let client = kube::Client::new(service, "default");
        let next_check = renew_if_due(&client, &path, "n1", &CancellationToken::new()).await;
        assert_eq!(next_check.unwrap(), CHECK_INTERVAL_MAX);

        count.try_iter().count()
    }

    #[tokio::test]
    async fn the_clock_of_the_server_decides_when_to_renew() {
        // This host's clock is ahead, then behind.
        assert_eq!(renewals(2001..2002, "Thu, 01 Feb 2001 00:00:00 GMT").await, 0);
        assert_eq!(renewals(2100..2101, "Wed, 01 Dec 2100 00:00:00 GMT").await, 1);

        // The server has no clock, then gets one.
        assert_eq!(renewals(1970..2027, "Thu, 01 Jan 1970 00:10:00 GMT").await, 0);
        assert_eq!(renewals(1970..2027, "Sat, 02 Jan 2027 00:00:00 GMT").await, 1);

        // The server's clock was ahead.
        assert_eq!(renewals(2100..2101, "Sat, 02 Jan 2027 00:00:00 GMT").await, 1);
    }

    #[test]
    fn a_certificate_is_due_when_a_third_of_its_time_is_left() {
        let validity = Validity {
            issued: 1000,
            not_after: 1300,
        };
        assert_eq!(validity.due_in(1000), Duration::from_secs(200));
        assert_eq!(validity.due_in(1199), Duration::from_secs(1));
        assert_eq!(validity.due_in(1200), Duration::ZERO);
        assert_eq!(validity.due_in(9999), Duration::ZERO);
    }
}
