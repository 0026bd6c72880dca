//! Rewrites a backend's own address in its responses: `proxy-redirect-*`, `proxy-cookie-domain` and
//! `proxy-cookie-path`.

use http::{HeaderMap, HeaderValue, header};

use crate::routing::settings::BackendUrls;
use crate::routing::template::Template;

impl BackendUrls {
    /// Changes the headers of a response. `render` fills in the variables of the request.
    pub(crate) fn rewrite(&self, headers: &mut HeaderMap, render: impl Fn(&Template) -> String) {
        let replace_prefix = |text: &str, (from, to): (&Template, &Template)| {
            Some(render(to) + text.strip_prefix(&render(from))?)
        };
        let redirect = self.redirect_from.as_ref().zip(self.redirect_to.as_ref());
        let attribute = |text: &str| {
            let (name, value) = text.split_once('=')?;
            let value = match name.trim().to_ascii_lowercase().as_str() {
                "path" => self
                    .cookie_path
                    .as_ref()
                    .and_then(|(from, to)| replace_prefix(value, (from, to)))?,
                "domain" => {
                    let (from, to) = self.cookie_domain.as_ref()?;
                    let is_same = value
                        .trim_start_matches('.')
                        .eq_ignore_ascii_case(render(from).trim_start_matches('.'));
                    is_same.then(|| render(to))?
                }
                _ => return None,
            };
            // A variable must not add attributes.
            (!value.contains(';')).then(|| format!("{name}={value}"))
        };
        let changed = |name: &header::HeaderName, text: &str| match *name {
            header::LOCATION => replace_prefix(text, redirect?),
            header::REFRESH => {
                let (delay, url) = text.split_at(text.to_ascii_lowercase().find("url=")? + "url=".len());
                Some(delay.to_string() + &replace_prefix(url, redirect?)?)
            }
            header::SET_COOKIE => {
                let (cookie, attributes) = text.split_once(';')?;
                let attributes = attributes
                    .split(';')
                    .map(|text| attribute(text).unwrap_or_else(|| text.to_string()));
                Some(attributes.fold(cookie.to_string(), |cookie, attribute| {
                    format!("{cookie};{attribute}")
                }))
            }
            _ => None,
        };
        for (name, value) in headers.iter_mut() {
            let text = value.to_str().ok().and_then(|text| changed(name, text));
            if let Some(new) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
                *value = new;
            }
        }
    }
}
