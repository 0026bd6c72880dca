//! The variables in values of annotations, such as `$host` and `$1`.

use std::borrow::Cow;

use crate::routing::regex::Captures;
use crate::routing::request::{Request, append_forwarded_for, credentials, escape};
use crate::routing::table::{Backend, Route};
use crate::routing::template::{Variable, Variables};
use crate::routing::{client_auth, path};

/// A request with the groups of its matched path, which provide the values of variables.
pub(crate) struct RequestVariables<'a> {
    pub(crate) request: &'a Request<'a>,
    pub(crate) captures: &'a Captures,
    pub(crate) route: Option<&'a Route>,
    /// The path and query after any `rewrite`.
    pub(crate) uri: &'a str,
}

impl RequestVariables<'_> {
    fn route_value(&self, value: impl Fn(&Route) -> String) -> Cow<'_, str> {
        self.route.map(value).unwrap_or_default().into()
    }
}

impl Variables for RequestVariables<'_> {
    fn value(&self, variable: &Variable) -> Cow<'_, str> {
        let request = &Request {
            uri: self.uri,
            ..*self.request
        };
        match variable {
            Variable::Host => request.host_name().into(),
            Variable::Authority => request.host.into(),
            Variable::Scheme => request.scheme.to_string().into(),
            Variable::RequestUri => self.request.uri.into(),
            Variable::EscapedRequestUri => escape(self.request.uri).into(),
            // Re-escape the path, so that a decoded line break cannot terminate a header.
            Variable::Uri => path::escape(&path::normalise(request.path()).unwrap_or_default()).into(),
            Variable::Args => request.query().unwrap_or_default().into(),
            Variable::IsArgs if request.query().is_some() => "?".into(),
            Variable::IsArgs => "".into(),
            Variable::ServerName => self.route_value(|route| route.host.clone()),
            Variable::RequestMethod => request.method.as_str().into(),
            Variable::RemoteAddr => request.client.to_string().into(),
            Variable::RemoteUser => {
                let credentials = credentials(request.headers);
                credentials.map(|(user, _)| user).unwrap_or_default().into()
            }
            Variable::RequestId => request.id.into(),
            Variable::ClientCertificate => client_auth::certificate(request).into(),
            Variable::ClientSubject => client_auth::names_of(request).subject.into(),
            Variable::ClientIssuer => client_auth::names_of(request).issuer.into(),
            Variable::ForwardedFor => append_forwarded_for(request.headers, request.client).into(),
            Variable::Namespace => self.route_value(|route| route.ingress.namespace.clone()),
            Variable::IngressName => self.route_value(|route| route.ingress.name.clone()),
            Variable::ServiceName => self.route_value(|route| route.backend.service.name.clone()),
            Variable::ServicePort => self.route_value(|route| route.backend.port.to_string()),
            Variable::UpstreamName => self.route_value(|route| {
                let Backend { service, port, .. } = &*route.backend;
                format!("{}-{}-{port}", service.namespace, service.name)
            }),
            Variable::Header(name) => request.joined_header(name),
            Variable::Cookie(name) => request.cookie(name).unwrap_or_default().into(),
            Variable::Arg(name) => request.argument(name).unwrap_or_default().into(),
            Variable::Capture(number) => {
                path::escape(self.captures.get(*number).map_or("", String::as_str)).into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use crate::routing::request::Scheme;
    use crate::routing::template::Template;

    #[test]
    fn variables_take_their_values_from_the_request() {
        let mut headers = HeaderMap::new();
        headers.insert("x-user", "u".parse().unwrap());
        headers.append("cookie", "B=é; b=2".as_bytes().try_into().unwrap());
        headers.append("cookie", "c=3=".parse().unwrap());

        let request = Request {
            scheme: Scheme::Http,
            method: &Method::GET,
            host: "W.test.:80",
            uri: "/a%0d//b?x=1&Y=z",
            headers: &headers,
            client: [192, 0, 2, 1].into(),
            trusted: false,
            handshake: None,
            id: "",
            entrance: crate::routing::entry_point::EntryPoint::Ingress,
        };
        let captures = vec!["/a".to_string(), "é b".to_string()];
        let variables = RequestVariables {
            request: &request,
            captures: &captures,
            route: None,
            uri: request.uri,
        };

        for (template, expected) in [
            ("$scheme://$host$request_uri", "http://w.test/a%0d//b?x=1&Y=z"),
            ("$uri $args $request_method", "/a%0D/b x=1&Y=z GET"),
            ("$escaped_request_uri", "%2Fa%250d%2F%2Fb%3Fx%3D1%26Y%3Dz"),
            (
                "$http_x_user $cookie_b $cookie_c $arg_y $remote_addr",
                "u 2 3= z 192.0.2.1",
            ),
            ("$http_cookie|$cookie_C", "B=é; b=2; c=3=|3="),
            ("$proxy_add_x_forwarded_for$namespace", "192.0.2.1"),
            ("[$http_none$cookie_none$arg_none$2]$1", "[]%C3%A9%20b"),
        ] {
            assert_eq!(Template::parse(template).unwrap().render(&variables), expected);
        }

        assert_eq!(request.origin(), "http://W.test.");
    }
}
