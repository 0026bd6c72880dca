//! Rewrites a backend's own address in its responses: `proxy-redirect-*`, `proxy-cookie-domain` and
//! `proxy-cookie-path`.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::routing::settings::BackendUrls;
use crate::routing::template::Template;

/// Fills in the variables of the request.
type Render<'a> = &'a dyn Fn(&Template) -> String;

impl BackendUrls {
    /// Changes the headers of a response. `render` fills in the variables of the request.
    pub(crate) fn rewrite(&self, headers: &mut HeaderMap, render: impl Fn(&Template) -> String) {
        for (name, value) in headers.iter_mut() {
            if let Ok(text) = value.to_str()
                && let Some(text) = self.rewrite_header(name, text, &render)
                && let Ok(rewritten) = HeaderValue::try_from(text.into_bytes())
            {
                *value = rewritten;
            }
        }
    }

    fn rewrite_header(&self, name: &HeaderName, text: &str, render: Render<'_>) -> Option<String> {
        match *name {
            header::LOCATION => self.rewrite_url(text, render),

            header::REFRESH => {
                let key_start = text.to_ascii_lowercase().find("url=")?;
                let (delay, url) = text.split_at(key_start + "url=".len());
                let url = self.rewrite_url(url, render)?;
                Some(delay.to_string() + &url)
            }

            header::SET_COOKIE => {
                let (cookie, attributes) = text.split_once(';')?;
                let mut cookie = cookie.to_string();
                for attribute in attributes.split(';') {
                    let rewritten = self.rewrite_attribute(attribute, render);
                    cookie.push(';');
                    cookie.push_str(rewritten.as_deref().unwrap_or(attribute));
                }
                Some(cookie)
            }

            _ => None,
        }
    }

    fn rewrite_url(&self, url: &str, render: Render<'_>) -> Option<String> {
        let from = self.redirect_from.as_ref()?;
        let to = self.redirect_to.as_ref()?;
        replace_prefix(url, from, to, render)
    }

    fn rewrite_attribute(&self, attribute: &str, render: Render<'_>) -> Option<String> {
        let (name, value) = attribute.split_once('=')?;
        let value = match name.trim().to_ascii_lowercase().as_str() {
            "path" => {
                let (from, to) = self.cookie_path.as_ref()?;
                replace_prefix(value, from, to, render)?
            }

            "domain" => {
                let (from, to) = self.cookie_domain.as_ref()?;
                let domain = value.trim_start_matches('.');
                if !domain.eq_ignore_ascii_case(render(from).trim_start_matches('.')) {
                    return None;
                }
                render(to)
            }

            _ => return None,
        };

        // Variables come from the request, and must not be able to inject cookie attributes.
        if value.contains(';') {
            return None;
        }
        Some(format!("{name}={value}"))
    }
}

fn replace_prefix(text: &str, from: &Template, to: &Template, render: Render<'_>) -> Option<String> {
    let rest = text.strip_prefix(&render(from))?;
    Some(render(to) + rest)
}
