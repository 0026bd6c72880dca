//! Serves the files of a directory, as nginx and httpd do: a file that was just written is served at once.

use std::fs::File;
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

use ::http::StatusCode;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;

use super::handlers::hostname;
use super::http::{Body, Handler, Request, Response, date};
use super::nginx_config;

/// The `Server` header. It must contain `nginx`, which tutorials look for.
pub(super) const NGINX: &str = "nginx (svcnet stand-in)";

#[derive(Debug)]
pub(super) struct Site {
    name: &'static str,
    servers: Vec<Server>,
    /// The path of nginx's configuration, for reloading.
    config: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) ports: Vec<u16>,
    pub(super) names: Vec<String>,
    pub(super) rules: Rules,
    pub(super) locations: Vec<Location>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) path: String,
    pub(super) is_exact: bool,
    pub(super) rules: Rules,
}

/// The rules for responses. A location inherits those that it does not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) root: PathBuf,
    /// Replaces `root` and the location's path.
    pub(super) alias: Option<PathBuf>,
    pub(super) index: Vec<String>,
    pub(super) returns: Option<(StatusCode, String)>,
    pub(super) try_files: Vec<String>,
    pub(super) headers: Vec<(String, String)>,
    /// An unsupported directive without which the response would be wrong.
    pub(super) unsupported: Option<String>,
}

impl Rules {
    /// Maps a relative request path to a file. `matched` is the path of the location.
    fn file_path(&self, path: &Path, matched: &str) -> PathBuf {
        match &self.alias {
            Some(alias) => alias.join(path.strip_prefix(matched.trim_matches('/')).unwrap_or(path)),
            None => self.root.join(path),
        }
    }
}

impl Server {
    pub(super) fn of(port: u16, root: &str) -> Self {
        Self {
            ports: vec![port],
            rules: Rules {
                root: root.into(),
                index: vec!["index.html".to_string()],
                ..Rules::default()
            },
            ..Self::default()
        }
    }

    fn location(&self, path: &str) -> Option<&Location> {
        let exact = self
            .locations
            .iter()
            .find(|location| location.is_exact && location.path == path);
        let prefixes = self
            .locations
            .iter()
            .filter(|location| !location.is_exact && path.starts_with(&location.path));
        exact.or_else(|| prefixes.max_by_key(|location| location.path.len()))
    }
}

impl Site {
    pub(super) fn new(name: &'static str, servers: Vec<Server>) -> Self {
        Self {
            name,
            servers,
            config: None,
        }
    }

    pub(super) fn nginx(config: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            name: NGINX,
            servers: nginx_config::read(config)?,
            config: Some(config.to_path_buf()),
        })
    }

    pub(super) fn ports(&self) -> Vec<u16> {
        let mut ports: Vec<u16> = self
            .servers
            .iter()
            .flat_map(|server| server.ports.clone())
            .collect();
        ports.sort();
        ports.dedup();
        ports
    }

    /// Selects the virtual server by name, falling back to the first one on the port.
    fn server(&self, port: u16, host: &str) -> Option<&Server> {
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let mut on_port = self.servers.iter().filter(|server| server.ports.contains(&port));
        let first = on_port.clone().next();

        let named = on_port.find(|server| server.names.iter().any(|known| known.eq_ignore_ascii_case(name)));
        named.or(first)
    }

    fn page(&self, status: StatusCode) -> Response {
        Response::page(status, self.name)
    }

    fn respond(&self, request: &Request<'_>, rules: &Rules, matched: &str) -> Response {
        if let Some(directive) = &rules.unsupported {
            let text = format!("This stand-in for nginx does not support `{directive}`.\n");
            return Response::text(StatusCode::NOT_IMPLEMENTED, "text/plain", text);
        }

        if let Some((status, text)) = &rules.returns {
            let text = expand(text, request);
            return if status.is_redirection() {
                self.redirect(*status, text)
            } else {
                Response::text(*status, "text/plain", text)
            };
        }

        if !matches!(request.method, "GET" | "HEAD") {
            return self.page(StatusCode::METHOD_NOT_ALLOWED);
        }

        let Some(path) = relative_path(request.path()) else {
            return self.page(StatusCode::BAD_REQUEST);
        };

        let Some((last, candidates)) = rules.try_files.split_last() else {
            return self.file(&rules.file_path(&path, matched), request, rules);
        };

        for candidate in candidates {
            let expanded = candidate.replace("$uri", &path.to_string_lossy());
            let file_path = rules.file_path(Path::new(expanded.trim_matches('/')), matched);
            let exists = if expanded.ends_with('/') {
                file_path.is_dir()
            } else {
                file_path.is_file()
            };
            if exists {
                return self.file(&file_path, request, rules);
            }
        }

        match last.strip_prefix('=').and_then(|code| code.parse().ok()) {
            Some(status) => self.page(status),
            None => {
                let last = last.replace("$uri", &path.to_string_lossy());
                self.file(&rules.root.join(last.trim_matches('/')), request, rules)
            }
        }
    }

    fn redirect(&self, status: StatusCode, to: String) -> Response {
        let mut response = self.page(status);
        response.headers.push(("Location".into(), to));
        response
    }

    fn file(&self, path: &Path, request: &Request<'_>, rules: &Rules) -> Response {
        if path.is_dir() {
            if !request.path().ends_with('/') {
                let query = request.target.strip_prefix(request.path()).unwrap_or_default();
                return self.redirect(
                    StatusCode::MOVED_PERMANENTLY,
                    format!("{}/{query}", request.path()),
                );
            }

            let index = rules
                .index
                .iter()
                .map(|name| path.join(name))
                .find(|path| path.is_file());
            return match index {
                Some(index) => self.file(&index, request, rules),
                None => self.page(StatusCode::FORBIDDEN),
            };
        }

        let opened = File::open(path).and_then(|file| Ok((file.metadata()?, file)));
        let (meta, file) = match opened {
            Ok((meta, file)) if meta.is_file() => (meta, file),
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                return self.page(StatusCode::FORBIDDEN);
            }
            _ => return self.page(StatusCode::NOT_FOUND),
        };

        let mtime = meta
            .modified()
            .ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
            .unwrap_or_default();
        let etag = format!("\"{:x}-{:x}\"", mtime.as_nanos(), meta.len());
        let is_unmodified = request.header("If-None-Match") == etag;
        let modified = i64::try_from(mtime.as_secs())
            .ok()
            .and_then(|second| Timestamp::from_second(second).ok());

        let mut headers = vec![("ETag".into(), etag)];
        if let Some(time) = modified {
            headers.push(("Last-Modified".into(), date(time)));
        }
        if is_unmodified {
            return Response {
                status: StatusCode::NOT_MODIFIED,
                headers,
                body: Body::Text(Vec::new()),
            };
        }

        headers.push(("Content-Type".into(), content_type(path).to_string()));
        Response {
            status: StatusCode::OK,
            headers,
            body: Body::File(file, meta.len()),
        }
    }
}

impl Handler for Site {
    fn name(&self) -> &str {
        self.name
    }

    fn handle(&mut self, request: &Request<'_>) -> Response {
        let Some(server) = self.server(request.peer.server.port(), &request.header("Host")) else {
            return self.page(StatusCode::NOT_FOUND);
        };

        let location = server.location(request.path());
        let rules = location.map_or(&server.rules, |location| &location.rules);
        let matched = location.map_or("", |location| &location.path);

        let mut response = self.respond(request, rules, matched);
        for (name, value) in &rules.headers {
            response
                .headers
                .push((name.clone().into(), expand(value, request)));
        }

        response
    }

    fn reload(&mut self) {
        let Some(config) = &self.config else { return };
        match nginx_config::read(config) {
            Ok(servers) => self.servers = servers,
            Err(error) => eprintln!("nginx: {error:#}; keeping the previous configuration"),
        }
    }
}

/// The path below the root directory, without `..`.
fn relative_path(path: &str) -> Option<PathBuf> {
    let decoded = percent_decode_str(path)
        .decode_utf8()
        .ok()
        .filter(|path| !path.contains('\0'))?;

    let mut relative = PathBuf::new();
    for part in Path::new(&*decoded).components() {
        match part {
            Component::Normal(name) => relative.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir => {
                if !relative.pop() {
                    return None;
                }
            }
            Component::Prefix(_) => return None,
        }
    }

    Some(relative)
}

/// Expands nginx's common variables.
fn expand(text: &str, request: &Request<'_>) -> String {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        let length = after
            .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .unwrap_or(after.len());
        let (name, after) = after.split_at(length);

        expanded += before;
        expanded += &match name {
            "hostname" => hostname(),
            "host" | "http_host" | "server_name" => request.header("Host").into_owned(),
            "request_uri" => request.target.to_string(),
            "uri" | "document_uri" => request.path().to_string(),
            "args" | "query_string" => request.query().to_string(),
            "request_method" => request.method.to_string(),
            "scheme" => "http".to_string(),
            "remote_addr" => request.peer.client.ip().to_string(),
            "server_addr" => request.peer.server.ip().to_string(),
            "server_port" => request.peer.server.port().to_string(),
            _ => match name.strip_prefix("http_") {
                Some(header) => request.header(&header.replace('_', "-")).into_owned(),
                None => format!("${name}"),
            },
        };
        rest = after;
    }

    expanded + rest
}

fn content_type(path: &Path) -> &'static str {
    match path
        .extension()
        .and_then(|extension| extension.to_str())
        .unwrap_or_default()
    {
        "html" | "htm" => "text/html",
        "css" => "text/css",
        "js" | "mjs" => "application/javascript",
        "json" => "application/json",
        "txt" | "conf" | "log" => "text/plain",
        "xml" => "text/xml",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "ico" => "image/x-icon",
        "wasm" => "application/wasm",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read as _;

    use super::super::event_loop::{Next, Peer, Protocol as _};
    use super::super::http::Http;
    use super::*;

    /// The response to a request, with its file.
    fn exchange(site: &mut Http<Site>, request: &str) -> String {
        let peer = Peer {
            client: "10.244.1.2:5000".parse().unwrap(),
            server: "10.244.2.3:80".parse().unwrap(),
        };
        let Next::Reply(mut reply) = site.next(request.as_bytes(), &peer) else {
            panic!("{request}: incomplete");
        };
        assert_eq!(reply.consumed, request.len());

        let mut text = reply.data;
        if let Some(file) = &mut reply.file {
            file.read_to_end(&mut text).unwrap();
        }
        String::from_utf8(text).unwrap()
    }

    fn get(site: &mut Http<Site>, path: &str) -> String {
        exchange(site, &format!("GET {path} HTTP/1.1\r\nHost: shop.test\r\n\r\n"))
    }

    #[test]
    fn a_new_file_is_served_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display().to_string();
        let mut site = Http(Site::new(NGINX, vec![Server::of(80, &root)]));
        assert!(
            get(&mut site, "/").starts_with("HTTP/1.1 403 Forbidden\r\nServer: nginx (svcnet stand-in)\r\n")
        );

        fs::write(dir.path().join("index.html"), "hi").unwrap();
        let response = get(&mut site, "/?a=1");
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        assert!(
            response.ends_with("Connection: keep-alive\r\n\r\nhi"),
            "{response}"
        );
        assert!(
            response.contains("Content-Type: text/html\r\nContent-Length: 2\r\n"),
            "{response}"
        );

        let tag = response
            .lines()
            .find_map(|line| line.strip_prefix("ETag: "))
            .unwrap();
        let revalidation = exchange(
            &mut site,
            &format!("GET / HTTP/1.1\r\nIf-None-Match: {tag}\r\n\r\n"),
        );
        assert!(revalidation.starts_with("HTTP/1.1 304"), "{revalidation}");
        assert!(exchange(&mut site, "HEAD / HTTP/1.1\r\n\r\n").ends_with("\r\n\r\n"));

        fs::create_dir(dir.path().join("a b")).unwrap();
        fs::write(dir.path().join("a b/c.css"), "c").unwrap();
        for (path, expected) in [
            ("/a%20b?x=1", "301 Moved Permanently"),
            ("/a%20b?x=1", "Location: /a%20b/?x=1\r\n"),
            ("/a%20b/c.css", "Content-Type: text/css\r\n"),
            ("/a%20b/../index.html", "\r\n\r\nhi"),
            ("/../index.html", "400 Bad Request"),
            ("/%2e%2e/index.html", "400 Bad Request"),
            ("/no", "<h1>404 Not Found</h1>"),
        ] {
            let response = get(&mut site, path);
            assert!(response.contains(expected), "{path}: {response}");
        }
        assert!(
            exchange(&mut site, "POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nab")
                .contains("405 Method Not Allowed")
        );
    }

    #[test]
    fn locations_decide() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("index.html"), "app").unwrap();
        let config = dir.path().join("nginx.conf");
        let text = "http { server { root ROOT;
            location / { try_files $uri /index.html; }
            location = /who { return 200 '$request_method $uri from $remote_addr'; }
            location /old { return 301 /new; }
            location /api { proxy_pass http://api; }
        } }";
        fs::write(&config, text.replace("ROOT", &dir.path().display().to_string())).unwrap();

        let site = Site::nginx(&config).unwrap();
        assert_eq!(site.ports(), [80]);

        let mut site = Http(site);
        for (path, expected) in [
            ("/any/page", "\r\n\r\napp"),
            ("/who", "\r\n\r\nGET /who from 10.244.1.2"),
            ("/old/x", "Location: /new\r\n"),
            ("/api/x", "does not support `proxy_pass`"),
        ] {
            let response = get(&mut site, path);
            assert!(response.contains(expected), "{path}: {response}");
        }
    }
}
