//! Cloudflare's API, version 4, with an API token.
//!
//! Records are found by name and value, not by a stored ID, because the response with the ID may be lost.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use svcnet_sync::Mutex;

use super::record::{Record, TTL_SECONDS};
use super::rest::{self, Api};
use crate::clock::{MINUTE, now};
use crate::plan::{Cause, Error};
use crate::secret::Secret;

const API_URL: &str = "https://api.cloudflare.com/client/v4";
/// The largest page of zones.
const PAGE_SIZE: usize = 50;
const PAGES_MAX: u32 = 40;
/// "The record already exists" and "An identical record already exists".
const CODES_RECORD_EXISTS: [i64; 2] = [81057, 81058];
/// An account has 1,200 requests per five minutes, most of which the search for zones would otherwise use.
const ZONE_CACHE_TTL: i64 = 10 * MINUTE;

pub(super) struct Cloudflare {
    api: Api,
    zones: Mutex<BTreeMap<String, ZoneLookup>>,
}

struct ZoneLookup {
    /// `None` if the name is not the apex of a zone.
    id: Option<String>,
    at: i64,
}

/// The part that all responses have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Envelope {
    success: bool,
    #[serde(deserialize_with = "null_as_default")]
    errors: Vec<ApiError>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ApiError {
    #[serde(deserialize_with = "null_as_default")]
    code: i64,
    #[serde(deserialize_with = "null_as_default")]
    message: String,
    #[serde(deserialize_with = "null_as_default")]
    error_chain: Vec<ApiError>,
}

#[derive(Deserialize)]
struct Page {
    #[serde(deserialize_with = "null_as_default")]
    result: Vec<Item>,
    result_info: Option<PageInfo>,
}

#[derive(Deserialize)]
struct PageInfo {
    total_pages: Option<u32>,
}

/// A zone or a record.
#[derive(Deserialize)]
struct Item {
    id: String,
    name: String,
    #[serde(default)]
    content: String,
}

impl PartialEq for Cloudflare {
    fn eq(&self, other: &Self) -> bool {
        self.api == other.api
    }
}

impl Cloudflare {
    pub(super) const KEYS: &[&str] = &["api-token", "api-url", "ca.crt"];

    pub(super) fn parse(secret: &Secret) -> anyhow::Result<Self> {
        let token = secret.text("api-token");
        ensure!(!token.is_empty(), "api-token is missing");
        let authorization = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes())
            .ok()
            .context("api-token has invalid characters")?;

        let mut url = secret.text("api-url");
        if url.is_empty() {
            url = API_URL.to_string();
        }
        ensure!(url.starts_with("https://"), "api-url must be an https URL");

        let api = Api::new(secret, "api-url", &url, Some(authorization))?;
        Ok(Self {
            api,
            zones: Mutex::default(),
        })
    }

    pub(super) async fn create(&self, record: &Record) -> Result<(), Error> {
        let zone = self.zone_id(&record.name).await?;
        let body = json!({
            "type": "TXT",
            "name": record.name,
            "content": format!("\"{}\"", record.value),
            "ttl": TTL_SECONDS,
            "comment": "ACME challenge of svcnet",
        });

        let path = format!("zones/{zone}/dns_records");
        let response = self.api.send(Method::POST, &path, Some(body)).await?;
        let errors = Envelope::of(&response).errors;
        if errors
            .iter()
            .any(|error| CODES_RECORD_EXISTS.contains(&error.code))
        {
            return Ok(());
        }
        check(&response)
    }

    pub(super) async fn remove(&self, record: &Record) -> Result<(), Error> {
        let zone = self.zone_id(&record.name).await?;
        let query = format!("zones/{zone}/dns_records?type=TXT&name.exact={}", record.name);

        for item in self.list(&query).await? {
            if !item.name.eq_ignore_ascii_case(&record.name) || item.content.trim_matches('"') != record.value
            {
                continue;
            }

            let path = format!("zones/{zone}/dns_records/{}", item.id);
            let response = self.api.send(Method::DELETE, &path, None).await?;
            if response.status() != StatusCode::NOT_FOUND {
                check(&response)?;
            }
        }
        Ok(())
    }

    /// Finds the closest active zone that contains the name.
    async fn zone_id(&self, name: &str) -> Result<String, Error> {
        let mut candidate = name;
        let mut refusal = None;
        while let Some((label, parent)) = candidate.split_once('.') {
            if !label.starts_with('_') {
                match self.look_up_zone(candidate).await {
                    Ok(Some(id)) => return Ok(id),
                    Ok(None) => {}
                    // A token for single zones may get 403 for any other name. That is not cached, because
                    // it cannot be told from a refusal of the token.
                    Err(error) if error.cause == Cause::DnsRefused => refusal = Some(error),
                    Err(error) => return Err(error),
                }
            }
            candidate = parent;
        }

        // The administrator may add the zone before the next attempt.
        self.zones.lock().retain(|_, lookup| lookup.id.is_some());
        let reason = format!("the API token has access to no active zone that contains {name}");
        Err(refusal.unwrap_or_else(|| Error::new(Cause::DnsRefused, reason)))
    }

    /// Returns the ID of the active zone with this apex, if there is one.
    async fn look_up_zone(&self, apex: &str) -> Result<Option<String>, Error> {
        let at = now();
        {
            let mut zones = self.zones.lock();
            zones.retain(|_, lookup| (at - ZONE_CACHE_TTL..=at).contains(&lookup.at));
            if let Some(lookup) = zones.get(apex) {
                return Ok(lookup.id.clone());
            }
        }

        let zones = self.list(&format!("zones?status=active&name={apex}")).await?;
        let zone = zones
            .into_iter()
            .find(|zone| zone.name.eq_ignore_ascii_case(apex));
        let id = zone.map(|zone| zone.id);
        self.zones
            .lock()
            .insert(apex.to_string(), ZoneLookup { id: id.clone(), at });
        Ok(id)
    }

    /// Reads all pages of a list. `query` is a path with at least one parameter.
    async fn list(&self, query: &str) -> Result<Vec<Item>, Error> {
        let mut items = Vec::new();
        for number in 1..=PAGES_MAX {
            let path = format!("{query}&per_page={PAGE_SIZE}&page={number}");
            let response = self.api.send(Method::GET, &path, None).await?;
            check(&response)?;

            let page: Page = serde_json::from_slice(response.body()).map_err(|_| invalid_response())?;
            let total_pages = page.result_info.and_then(|info| info.total_pages);
            let is_last = page.result.is_empty() || total_pages.is_some_and(|total| number >= total);

            items.extend(page.result);
            if is_last {
                return Ok(items);
            }
        }

        let reason = format!("the DNS provider returns more than {PAGES_MAX} pages for one name");
        Err(Error::new(Cause::DnsRefused, reason))
    }
}

impl Envelope {
    fn of(response: &Response<Bytes>) -> Self {
        serde_json::from_slice(response.body()).unwrap_or_default()
    }
}

/// The API writes some empty lists as `null`.
fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    value: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

fn check(response: &Response<Bytes>) -> Result<(), Error> {
    let envelope = Envelope::of(response);
    if response.status().is_success() {
        if envelope.success {
            return Ok(());
        }
        if envelope.errors.is_empty() {
            return Err(invalid_response());
        }
    }

    let mut details = Vec::new();
    for error in &envelope.errors {
        for part in std::iter::once(error).chain(&error.error_chain) {
            details.push(format!("{} (code {})", part.message, part.code));
        }
    }
    Err(rest::error(response, &details.join(", ")))
}

/// The request may have taken effect, so this is not a refusal.
fn invalid_response() -> Error {
    Error::new(
        Cause::DnsUnavailable,
        "the response is not one of Cloudflare's API",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(status: u16, body: &str) -> Result<(), Error> {
        let response = Response::builder()
            .status(status)
            .body(Bytes::from(body.to_string()));
        check(&response.unwrap())
    }

    #[test]
    fn only_a_successful_envelope_is_a_success() {
        let refusal = r#"{"success": false, "result": null, "errors": [{"code": 1004, "message": "invalid",
            "error_chain": [{"code": 9300, "message": "quota"}]}]}"#;

        assert_eq!(checked(200, r#"{"success": true, "errors": []}"#), Ok(()));
        assert_eq!(checked(200, r#"{"success": true, "errors": null}"#), Ok(()));
        assert_eq!(
            checked(400, refusal).unwrap_err().reason,
            "the DNS provider refuses the request: 400 Bad Request: invalid (code 1004), quota (code 9300)"
        );

        for (status, body, expected) in [
            (200, refusal, Cause::DnsRefused),
            (
                200,
                r#"{"errors": [{"code": 1, "error_chain": null}]}"#,
                Cause::DnsRefused,
            ),
            (200, "<html>", Cause::DnsUnavailable),
            (502, "<html>", Cause::DnsUnavailable),
            (429, "", Cause::DnsRateLimited),
        ] {
            assert_eq!(
                checked(status, body).unwrap_err().cause,
                expected,
                "{status} {body}"
            );
        }
    }
}
