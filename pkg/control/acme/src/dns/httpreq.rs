//! The protocol of lego's provider `httpreq`: a POST to `/present` creates a record, and one to `/cleanup`
//! removes it.

use anyhow::{bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Method};
use serde_json::{Value, json};

use super::record::Record;
use super::rest::{self, Api};
use crate::plan::Error;
use crate::secret::Secret;

const DETAIL_CHARS_MAX: usize = 200;

#[derive(PartialEq)]
pub(super) struct Httpreq {
    api: Api,
    mode: Mode,
}

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    /// A request has the record.
    Default,
    /// A request has the challenge, from which the endpoint computes the record.
    Raw,
}

impl Httpreq {
    pub(super) const KEYS: &[&str] = &["endpoint", "mode", "username", "password", "ca.crt"];

    pub(super) fn parse(secret: &Secret) -> anyhow::Result<Self> {
        let mode = match secret.text("mode").as_str() {
            "" => Mode::Default,
            "RAW" => Mode::Raw,
            _ => bail!("mode must be RAW, or absent"),
        };

        let username = secret.text("username");
        let password = secret.text("password");
        ensure!(
            username.is_empty() == password.is_empty(),
            "username and password need each other"
        );

        let mut authorization = None;
        if !username.is_empty() {
            let encoded = STANDARD.encode(format!("{username}:{password}"));
            authorization = Some(HeaderValue::from_bytes(format!("Basic {encoded}").as_bytes())?);
        }

        let api = Api::new(secret, "endpoint", &secret.text("endpoint"), authorization)?;
        Ok(Self { api, mode })
    }

    pub(super) async fn send(&self, path: &str, record: &Record) -> Result<(), Error> {
        let response = self
            .api
            .send(Method::POST, path, Some(body(self.mode, record)))
            .await?;
        if response.status().is_success() {
            return Ok(());
        }

        // Tenants see the error, and the body may repeat a backend's URL with its credentials.
        let text = String::from_utf8_lossy(response.body());
        let line = text.lines().next().unwrap_or_default();
        let detail: String = line.chars().take(DETAIL_CHARS_MAX).collect();
        tracing::debug!(reason = detail, "the httpreq endpoint has refused a request");
        Err(rest::error(&response, ""))
    }
}

fn body(mode: Mode, record: &Record) -> Value {
    match mode {
        Mode::Default => json!({
            "fqdn": format!("{}.", record.name),
            "value": record.value,
        }),
        Mode::Raw => {
            let (token, _) = record.key_authorization.split_once('.').unwrap_or_default();
            json!({
                "domain": record.domain,
                "token": token,
                "keyAuth": record.key_authorization,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bodies_are_those_of_lego() {
        let default = json!({
            "fqdn": "_acme-challenge.a.test.",
            "value": "digest",
        });
        let raw = json!({
            "domain": "a.test",
            "token": "token",
            "keyAuth": "token.thumbprint",
        });

        assert_eq!(body(Mode::Default, &Record::example()), default);
        assert_eq!(body(Mode::Raw, &Record::example()), raw);
    }
}
