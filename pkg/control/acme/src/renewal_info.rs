//! ACME Renewal Information (RFC 9773): the CA suggests when to renew each certificate, and an earlier time
//! before it revokes one. Suggestions are not stored; a new leader requests them again.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use http::{Request, Response};
use jiff::Timestamp;
use serde::Deserialize;
use svcnet_http_client::Body;
use svcnet_model::types::ObjectKey;

use crate::certificate::Certificate;
use crate::clock::{DAY, HOUR, MINUTE};
use crate::config::Config;
use crate::https::{Https, retry_at};

/// The interval without a `Retry-After`, and the longest one after errors (RFC 9773, section 4.3.3).
const INTERVAL_DEFAULT: i64 = 6 * HOUR;
/// The bounds for `Retry-After` (RFC 9773, section 4.3.2).
const INTERVAL_MIN: i64 = MINUTE;
const INTERVAL_MAX: i64 = DAY;
/// The number of certificates that share one request for the directory.
const BATCH_MAX: usize = 50;

/// What is known about the current certificate of each Secret.
#[derive(Default)]
pub(crate) struct Suggestions(BTreeMap<ObjectKey, Suggestion>);

struct Suggestion {
    certificate: Certificate,
    renew_at: Option<i64>,
    check_at: i64,
    retry_delay: i64,
}

/// The certificates to ask about, by Secret.
pub(crate) type Batch = Vec<(ObjectKey, Certificate)>;

pub(crate) struct Reply {
    secret: ObjectKey,
    certificate: Certificate,
    answer: Answer,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Answer {
    Window {
        start: i64,
        end: i64,
        retry_at: Option<i64>,
    },
    /// The CA has no renewal information.
    Unsupported,
    /// The CA is down or limits the rate.
    Unavailable { retry_at: Option<i64> },
    /// The CA refuses the request, or its response is invalid.
    Invalid,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    start: Timestamp,
    end: Timestamp,
}

impl Suggestions {
    /// Replaces the set of certificates, and keeps what is known about the unchanged ones.
    pub(crate) fn track<'a>(&mut self, certificates: impl Iterator<Item = (&'a ObjectKey, &'a Certificate)>) {
        let mut previous = std::mem::take(&mut self.0);
        for (secret, certificate) in certificates {
            let suggestion = match previous.remove(secret) {
                Some(known) if known.certificate == *certificate => known,
                _ => Suggestion {
                    certificate: certificate.clone(),
                    renew_at: None,
                    check_at: 0,
                    retry_delay: 0,
                },
            };
            self.0.insert(secret.clone(), suggestion);
        }
    }

    pub(crate) fn renew_at(&self, secret: &ObjectKey) -> Option<i64> {
        self.0.get(secret)?.renew_at
    }

    /// When the next request is due.
    pub(crate) fn check_at(&self, now: i64) -> Option<i64> {
        self.0
            .values()
            .filter_map(|suggestion| suggestion.check_at(now))
            .min()
    }

    pub(crate) fn due(&self, now: i64) -> Batch {
        self.0
            .iter()
            .filter(|(_, suggestion)| suggestion.check_at(now).is_some_and(|at| at <= now))
            .map(|(secret, suggestion)| (secret.clone(), suggestion.certificate.clone()))
            .take(BATCH_MAX)
            .collect()
    }

    pub(crate) fn observe(&mut self, reply: &Reply, now: i64) {
        if let Some(suggestion) = self.0.get_mut(&reply.secret)
            && suggestion.certificate == reply.certificate
        {
            suggestion.observe(reply.answer, now);
        }
    }
}

impl Suggestion {
    /// Clients must not ask about expired certificates (RFC 9773, section 4.3).
    fn check_at(&self, now: i64) -> Option<i64> {
        if self.certificate.id.is_none() || self.certificate.not_after <= now {
            return None;
        }
        Some(self.check_at)
    }

    /// After an error, the previous suggestion stays in effect.
    fn observe(&mut self, answer: Answer, now: i64) {
        let interval = match answer {
            Answer::Window { start, end, retry_at } => {
                self.renew_at = Some(choose(&self.certificate, start, end));
                self.retry_delay = 0;
                retry_at.map_or(INTERVAL_DEFAULT, |at| at.saturating_sub(now))
            }
            Answer::Unavailable { retry_at } => {
                self.retry_delay = (self.retry_delay * 2).clamp(INTERVAL_MIN, INTERVAL_DEFAULT);
                let requested = retry_at.map_or(0, |at| at.saturating_sub(now));
                self.retry_delay.max(requested)
            }
            Answer::Invalid => INTERVAL_DEFAULT,
            Answer::Unsupported => INTERVAL_MAX,
        };
        self.check_at = now + interval.clamp(INTERVAL_MIN, INTERVAL_MAX);
    }
}

/// Picks a time in the window. The serial number is the source of the jitter, so that every request and every
/// leader get the same result. A tenth of the lifetime always remains for retries.
fn choose(certificate: &Certificate, start: i64, end: i64) -> i64 {
    let serial = certificate.id.as_ref().map_or("", |id| id.serial.as_ref());
    let random = svcnet_fnv::fnv1a_64(0, serial.as_bytes()).cast_signed();

    let chosen = start + random.rem_euclid(end - start);
    chosen.min(certificate.not_after - certificate.lifetime() / 10)
}

/// Requests the renewal information of each certificate.
pub(crate) async fn fetch(config: Arc<Config>, batch: Batch) -> Vec<Reply> {
    let mut endpoint = endpoint(&config).await;

    let mut replies = Vec::new();
    for (secret, certificate) in batch {
        let answer = match (&endpoint, &certificate.id) {
            (Ok(Endpoint { https, url }), Some(id)) => match get(https, format!("{url}/{id}")).await {
                Ok(response) => parse(&response),
                Err(_) => Answer::Unavailable { retry_at: None },
            },
            (Ok(_), None) => Answer::Unsupported,
            (Err(answer), _) => *answer,
        };

        // The remaining requests would fail in the same way.
        if matches!(answer, Answer::Unavailable { .. }) {
            endpoint = Err(answer);
        }
        replies.push(Reply {
            secret,
            certificate,
            answer,
        });
    }
    replies
}

struct Endpoint {
    https: Https,
    url: String,
}

/// Reads the directory. An error is the answer for all certificates.
async fn endpoint(config: &Config) -> Result<Endpoint, Answer> {
    let unavailable = Answer::Unavailable { retry_at: None };
    let https = Https::new(&config.roots).map_err(|_| unavailable)?;
    let response = get(&https, config.server.clone())
        .await
        .map_err(|_| unavailable)?;
    if !response.status().is_success() {
        return Err(Answer::Unavailable {
            retry_at: retry_at(&response),
        });
    }

    let directory: Directory = serde_json::from_slice(response.body()).map_err(|_| Answer::Invalid)?;
    let url = directory.renewal_info.ok_or(Answer::Unsupported)?;
    Ok(Endpoint {
        https,
        url: url.trim_end_matches('/').to_string(),
    })
}

async fn get(https: &Https, url: String) -> anyhow::Result<Response<Bytes>> {
    let request = Request::get(url).body(Body::empty())?;
    https.fetch_from_ca(request).await
}

fn parse(response: &Response<Bytes>) -> Answer {
    let status = response.status();
    let retry_at = retry_at(response);
    if status.is_server_error() || status == http::StatusCode::TOO_MANY_REQUESTS {
        return Answer::Unavailable { retry_at };
    }

    match window(response) {
        Ok(window) => Answer::Window {
            start: window.start.as_second(),
            end: window.end.as_second(),
            retry_at,
        },
        Err(error) => {
            tracing::debug!(reason = %error, "ignoring the CA's renewal information");
            Answer::Invalid
        }
    }
}

fn window(response: &Response<Bytes>) -> anyhow::Result<Window> {
    ensure!(
        response.status().is_success(),
        "the status is {}",
        response.status()
    );

    let info: RenewalInfo = serde_json::from_slice(response.body())?;
    let window = info.suggested_window;
    ensure!(
        window.start.as_second() < window.end.as_second(),
        "the window is empty"
    );
    Ok(window)
}

#[cfg(test)]
mod tests {
    use instant_acme::CertificateIdentifier;
    use serde_json::json;

    use super::*;
    use crate::domains::hosts;

    fn suggestion(serial: u32) -> Suggestion {
        let id = CertificateIdentifier {
            authority_key_identifier: "key".into(),
            serial: serial.to_string().into(),
        };
        Suggestion {
            certificate: Certificate {
                hosts: hosts(&["a"]),
                server: "ca".to_string(),
                not_before: 0,
                not_after: 10 * DAY,
                id: Some(id),
            },
            renew_at: None,
            check_at: 0,
            retry_delay: 0,
        }
    }

    fn response(start: &str, end: &str) -> Response<Bytes> {
        let body = json!({"suggestedWindow": {"start": start, "end": end}});
        Response::new(body.to_string().into())
    }

    #[test]
    fn renewals_spread_over_the_window_and_precede_the_expiry() {
        let answer = parse(&response("1970-01-02T00:00:00Z", "1970-01-03T01:00:00.5+01:00"));

        let mut hours = std::collections::BTreeSet::new();
        for serial in 0..200 {
            let mut suggestion = suggestion(serial);
            suggestion.observe(answer, 0);
            hours.insert(suggestion.renew_at.unwrap() / HOUR);
        }
        assert!(
            hours.len() > 12 && hours.iter().all(|hour| (24..48).contains(hour)),
            "{hours:?}"
        );

        let mut late = suggestion(1);
        late.observe(
            parse(&response("2100-01-01T00:00:00Z", "9999-01-01T00:00:00Z")),
            0,
        );
        assert_eq!(late.renew_at, Some(9 * DAY));
        assert_eq!(late.check_at(10 * DAY), None);
    }

    #[test]
    fn an_empty_window_is_ignored() {
        let time = "1970-01-02T00:00:00Z";
        assert_eq!(parse(&response(time, time)), Answer::Invalid);
    }

    #[test]
    fn retry_after_is_bounded_and_errors_keep_the_suggestion() {
        let mut suggestion = suggestion(1);
        for (retry_at, expected) in [(Some(0), MINUTE), (Some(i64::MAX), DAY), (None, 6 * HOUR)] {
            suggestion.observe(
                Answer::Window {
                    start: 5,
                    end: 6,
                    retry_at,
                },
                0,
            );
            assert_eq!(suggestion.check_at, expected);
        }

        for expected in [MINUTE, 2 * MINUTE, 4 * MINUTE] {
            suggestion.observe(Answer::Unavailable { retry_at: None }, 0);
            assert_eq!(suggestion.check_at, expected);
            assert_eq!(suggestion.renew_at, Some(5));
        }
    }
}
