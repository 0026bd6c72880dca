//! Interprets the subset of nginx's configuration that tutorials use, and reports unsupported directives.

use std::path::{Path, PathBuf};

use ::http::StatusCode;
use anyhow::{Context as _, anyhow, bail};
use svcnet_nginx::{Block, Directive, SyntaxError};

use super::site::{Location, Rules, Server};

/// Directives, and prefixes of directives, that do not affect responses in a lab.
const IGNORED_DIRECTIVES: &[&str] = &[
    "absolute_redirect",
    "access_log",
    "charset",
    "client_",
    "default_type",
    "error_log",
    "error_page",
    "etag",
    "expires",
    "fastcgi_",
    "gzip",
    "keepalive_",
    "listen",
    "location",
    "log_format",
    "port_in_redirect",
    "proxy_",
    "resolver",
    "sendfile",
    "server_name",
    "server_tokens",
    "ssl_",
    "tcp_",
    "types",
];

/// Maximum nesting depth of `include`.
const DEPTH_MAX: u8 = 8;

pub(super) fn read(path: &Path) -> anyhow::Result<Vec<Server>> {
    let main = directives(path, 0)?;

    let mut servers = Vec::new();
    for http in find_directives(&main, "http") {
        let defaults = Rules {
            root: "/etc/nginx/html".into(),
            index: vec!["index.html".to_string()],
            ..Rules::default()
        };
        let inherited = Rules {
            // Locations that need such a directive, for example `upstream`, report it themselves.
            unsupported: None,
            ..rules(http.inner(), &defaults)
        };

        servers.extend(
            find_directives(http.inner(), "server")
                .filter_map(|directive| server(directive.inner(), &inherited)),
        );
    }

    Ok(servers)
}

fn find_directives<'a>(block: &'a [Directive], name: &'static str) -> impl Iterator<Item = &'a Directive> {
    block.iter().filter(move |directive| directive.name() == name)
}

fn location(directive: &Directive, inherited: &Rules) -> Option<Location> {
    let (path, is_exact) = match directive.args() {
        [path] => (path, false),
        [kind, path] if kind == "=" || kind == "^~" => (path, kind == "="),
        other => {
            eprintln!("nginx: the stand-in ignores `location {}`", other.join(" "));
            return None;
        }
    };

    Some(Location {
        path: path.clone(),
        is_exact,
        rules: rules(directive.inner(), inherited),
    })
}

fn server(block: &[Directive], inherited: &Rules) -> Option<Server> {
    let rules = rules(block, inherited);
    let locations = find_directives(block, "location")
        .filter_map(|directive| location(directive, &rules))
        .collect();

    let mut ports = Vec::new();
    for listen in find_directives(block, "listen") {
        let address = listen.args().first().map_or("", String::as_str);
        if listen.args().iter().any(|arg| arg == "ssl" || arg == "quic") {
            eprintln!(
                "nginx: the stand-in has no TLS and ignores `listen {}`",
                listen.args().join(" ")
            );
            continue;
        }

        let port = address.rsplit_once(':').map_or(address, |(_, port)| port);
        // An address alone means port 80.
        ports.push(port.parse().unwrap_or(80));
    }

    if find_directives(block, "listen").next().is_none() {
        ports.push(80);
    }
    if ports.is_empty() {
        return None;
    }

    Some(Server {
        ports,
        names: find_directives(block, "server_name")
            .flat_map(|directive| directive.args().to_vec())
            .collect(),
        locations,
        rules,
    })
}

fn rules(block: &[Directive], inherited: &Rules) -> Rules {
    let mut rules = inherited.clone();
    for directive in block {
        let args = directive.args();
        let first = args.first().cloned().unwrap_or_default();

        match directive.name() {
            "root" => {
                rules.root = first.into();
                rules.alias = None;
            }
            "alias" => rules.alias = Some(first.into()),
            "index" => rules.index = args.to_vec(),
            "try_files" => rules.try_files = args.to_vec(),
            "return" => {
                let status = first.parse::<StatusCode>();
                rules.returns = Some(match status {
                    Ok(status) => (status, args.get(1).cloned().unwrap_or_default()),
                    Err(_) => (StatusCode::FOUND, first),
                });
            }
            "add_header" => {
                if let Some(value) = args.get(1) {
                    rules.headers.push((first, value.clone()));
                }
            }
            name if !name.ends_with("_pass")
                && IGNORED_DIRECTIVES.iter().any(|known| name.starts_with(known)) => {}
            name => rules.unsupported = Some(name.to_string()),
        }
    }

    rules
}

/// The directives of a file and of those that it includes.
fn directives(path: &Path, depth: u8) -> anyhow::Result<Vec<Directive>> {
    if depth > DEPTH_MAX {
        bail!("{} includes itself", path.display());
    }

    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    svcnet_nginx::parse_unescaped(&text)
        .map_err(syntax_error)
        .and_then(|block| expand(block, path, depth))
        .with_context(|| path.display().to_string())
}

/// Reports the common syntax errors in nginx's words.
fn syntax_error(error: SyntaxError) -> anyhow::Error {
    match error {
        SyntaxError::MissingSemicolon(_) | SyntaxError::UnclosedBlock => {
            anyhow!("unexpected end of file, expecting \";\" or \"}}\"")
        }
        SyntaxError::MissingDirective(mark) => anyhow!("unexpected {mark:?}"),
        SyntaxError::UnexpectedBrace => anyhow!("unexpected \"}}\""),
        SyntaxError::UnclosedQuote => anyhow!("unterminated quoted string"),
        other => other.into(),
    }
}

/// Replaces each `include` with the directives of its files.
fn expand(block: Vec<Directive>, file: &Path, depth: u8) -> anyhow::Result<Vec<Directive>> {
    let mut expanded = Vec::new();
    for mut directive in block {
        if directive.name() == "include" {
            for path in included_files(file, directive.args().first().map_or("", String::as_str)) {
                let included = directives(&path, depth + 1)?;
                expanded.extend(included);
            }
            continue;
        }

        if let Some(Block::Directives(inner)) = &mut directive.block {
            *inner = expand(std::mem::take(inner), file, depth)?;
        }
        expanded.push(directive);
    }

    Ok(expanded)
}

/// Files that match `DIR/*.conf`, or the one file if it exists: `mime.types` is part of the stand-in.
fn included_files(file: &Path, pattern: &str) -> Vec<PathBuf> {
    let pattern = file.parent().unwrap_or(Path::new("/")).join(pattern);
    let wildcard = pattern
        .file_name()
        .and_then(|name| name.to_str()?.split_once('*'));
    let Some((start, end)) = wildcard else {
        return if pattern.is_file() {
            vec![pattern]
        } else {
            Vec::new()
        };
    };

    let dir = pattern.parent().unwrap_or(Path::new("/"));
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Vec::new();
    };

    let mut paths: Vec<PathBuf> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(start) && name.ends_with(end))
        .map(|name| dir.join(name))
        .filter(|path| path.is_file())
        .collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(text: &str) -> Vec<Server> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("conf.d")).unwrap();
        std::fs::write(dir.path().join("conf.d/site.conf"), text).unwrap();

        let main = dir.path().join("nginx.conf");
        std::fs::write(
            &main,
            "events {}\nhttp { include mime.types; include conf.d/*.conf; }",
        )
        .unwrap();

        read(&main).unwrap()
    }

    #[test]
    fn a_site_of_a_tutorial() {
        let servers = servers(
            "upstream api { server api:80; }
            server {
              listen 8080 default_server; listen [::]:8080; listen 443 ssl;
              server_name shop.test; # and others
              root /srv; gzip on;
              location = /healthz { return 200 \"ok\\n\"; }
              location /api/ { proxy_set_header Host $host; proxy_pass http://api; }
              location / { try_files $uri $uri/ /index.html; add_header X-Node '$hostname'; }
            }",
        );

        let [server] = servers.as_slice() else {
            panic!("{servers:?}")
        };
        assert_eq!(server.ports, [8080, 8080]);
        assert_eq!(server.names, ["shop.test"]);

        let [health, api, files] = server.locations.as_slice() else {
            panic!("{server:?}")
        };
        assert!(health.is_exact);
        assert_eq!(health.rules.returns, Some((StatusCode::OK, "ok\n".to_string())));
        assert_eq!(api.rules.unsupported.as_deref(), Some("proxy_pass"));
        assert_eq!(files.rules.root, Path::new("/srv"));
        assert_eq!(files.rules.try_files, ["$uri", "$uri/", "/index.html"]);
        assert_eq!(server.rules.unsupported, None);
    }

    #[test]
    fn mistakes_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nginx.conf");
        for (text, problem) in [
            ("http { server { listen 80 }", "unexpected"),
            ("http {", "unexpected end of file"),
            ("http { server { root \"/srv; } }", "unterminated quoted string"),
            ("include nginx.conf;", "includes itself"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = format!("{:#}", read(&path).unwrap_err());

            assert!(error.contains(problem), "{text}: {error}");
            assert!(error.contains("nginx.conf"), "{text}: {error}");
        }
    }
}
