//! Checks whether clients can accept the certificate that they get for the host of a URL. Its issuer is not
//! checked, because only the client knows whom it trusts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use svcnet_ingress::certificate::wildcard;
use svcnet_ingress::explain::{Resolution, ServedCertificate};
use svcnet_model::wellknown::component;

use crate::check::{Check, Stage};
use crate::explain::{Mark, Outcome};
use crate::gather::alternatives::extend_unique;
use crate::gather::collector::{Collector, not_queried};
use crate::gather::paths::ENDPOINTS_MAX;
use crate::reason::{Reason, list, reason};
use crate::report::Report;

const HINT: &str =
    "give the host a tls entry with a valid Secret; svcnet status shows why a Secret is not used";

/// The certificate of `--default-ssl-certificate`, as the ingress reports it.
#[derive(Deserialize)]
struct DefaultCertificate {
    names: Vec<String>,
    /// Seconds since the epoch.
    expires: i64,
}

impl Collector<'_> {
    /// Adds the step to a report whose endpoints are the ingresses of nodes. Returns why clients reject the
    /// connection, marked as suspected unless `is_certain`.
    pub(super) async fn check_certificate(
        &self,
        host: &str,
        resolution: &Resolution,
        is_certain: bool,
        report: &mut Report,
    ) -> Option<Reason> {
        let Outcome::Reaches { endpoints, .. } = &report.outcome else {
            return None;
        };

        let host = host.trim_end_matches('.').to_ascii_lowercase();

        let mut results = Vec::new();
        match resolution.certificate.as_ref()? {
            ServedCertificate::HandshakeRejected => {
                let reason = reason!(
                    HandshakeRejected,
                    { host },
                    "the ingress rejects TLS connections for {host}"
                );
                results.push(Err(reason.hint(HINT)));
            }
            // The names of an assumed Secret are unknown.
            ServedCertificate::ForOtherHosts(names) if !resolution.assumes_secrets => {
                results.push(mismatch(&host, "certificate", names));
            }
            ServedCertificate::Default => {
                let nodes: BTreeSet<&str> = endpoints
                    .iter()
                    .filter_map(|ingress| ingress.node.as_deref())
                    .take(ENDPOINTS_MAX)
                    .collect();
                for node in nodes {
                    results.push(match self.status(node).await {
                        Ok(status) => {
                            let reported = status
                                .get(component::INGRESS)
                                .and_then(|role| role.facts.get("defaultCertificate"));
                            check_default(&host, reported, Timestamp::now())
                        }
                        Err(error) => Ok(Check::unchecked(Stage::Ingress, not_queried(node, &error))),
                    });
                }
            }
            _ => {}
        }

        let fault = results
            .iter()
            .find_map(|result| result.as_ref().err())
            .map(|fault| fault.clone().mark_suspected_if(!is_certain));
        let mut checks: Vec<Check> = results.into_iter().flatten().collect();
        if let Some(fault) = &fault {
            checks.retain(|check| check.mark != Mark::Ok);
            checks.push(Check::failed(Stage::Ingress, fault));
        }

        extend_unique(&mut report.checks, checks);
        fault
    }
}

/// Checks the default certificate. `reported` is null if it is self-signed, and missing for an older agent.
fn check_default(host: &str, reported: Option<&Value>, now: Timestamp) -> Result<Check, Reason> {
    let Some(Ok(certificate)) = reported.map(Option::<DefaultCertificate>::deserialize) else {
        let text = format!("{host} gets the default certificate, which the agent does not report");
        return Ok(Check::not_checked(Stage::Ingress, text));
    };
    let Some(DefaultCertificate { names, expires }) = certificate else {
        let text = format!("{host} gets the self-signed default certificate, which clients reject");
        return Err(reason!(DefaultCertificate, { host }, "{text}").hint(HINT));
    };

    if !names
        .iter()
        .any(|name| name == host || Some(name) == wildcard(host).as_ref())
    {
        return mismatch(host, "default certificate", &names);
    }

    if expires < now.as_second() {
        let reason = reason!(
            CertificateExpired,
            { host },
            "{host} gets the default certificate, which has expired"
        );
        return Err(reason.hint("renew the Secret of --default-ssl-certificate"));
    }

    Ok(Check::ok(
        Stage::Ingress,
        format!("the default certificate is for {}", list(&names)),
    ))
}

fn mismatch(host: &str, what: &str, names: &[String]) -> Result<Check, Reason> {
    // The ingress only reads the DNS names of a certificate.
    if host.parse::<IpAddr>().is_ok() {
        let text = format!("whether the {what} is for the address {host} is not checked");
        return Ok(Check::not_checked(Stage::Ingress, text));
    }
    let text = format!("{host} gets the {what} for {}, which clients reject", list(names));
    Err(reason!(CertificateMismatch, {host, names}, "{text}").hint(HINT))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn result(host: &str, reported: Option<&Value>) -> Result<Mark, &'static str> {
        let now = Timestamp::from_second(100).unwrap();
        let checked = check_default(host, reported, now);
        checked.map(|check| check.mark).map_err(|reason| reason.kind)
    }

    fn valid_until(expires: i64) -> Value {
        json!({"names": ["*.shop.test"], "expires": expires})
    }

    #[test]
    fn the_default_certificate_passes_only_if_it_is_valid_for_the_host() {
        assert_eq!(result("www.shop.test", Some(&valid_until(200))), Ok(Mark::Ok));
        assert_eq!(
            result("www.shop.test", Some(&valid_until(50))),
            Err("CertificateExpired")
        );

        assert_eq!(
            result("shop.test", Some(&valid_until(200))),
            Err("CertificateMismatch")
        );
        assert_eq!(result("192.0.2.1", Some(&valid_until(200))), Ok(Mark::Unseen));
        assert_eq!(result("shop.test", Some(&Value::Null)), Err("DefaultCertificate"));
        assert_eq!(result("shop.test", None), Ok(Mark::Unseen));
    }
}
