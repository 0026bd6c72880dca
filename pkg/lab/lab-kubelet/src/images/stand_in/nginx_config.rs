//! Parses the subset of nginx's configuration that tutorials use, and reports unsupported directives.

use std::path::{Path, PathBuf};
use std::vec::IntoIter;

use ::http::StatusCode;
use anyhow::{Context as _, bail};
use svcnet_sort::CompactSort as _;

use super::site::{Location, Rules, Server};

/// Directives, and prefixes of directives, that do not affect responses in a lab.
const HARMLESS: &[&str] = &[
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

#[derive(Debug, Clone, PartialEq, Eq)]
struct Directive {
    name: String,
    args: Vec<String>,
    block: Vec<Directive>,
}

pub(super) fn read(path: &Path) -> anyhow::Result<Vec<Server>> {
    let main = directives(path, 0)?;

    let mut servers = Vec::new();
    for http in named(&main, "http") {
        let defaults = Rules {
            root: "/etc/nginx/html".into(),
            index: vec!["index.html".to_string()],
            ..Rules::default()
        };
        let outer = Rules {
            // Locations that need such a directive, for example `upstream`, report it themselves.
            unsupported: None,
            ..rules(&http.block, &defaults)
        };
        servers.extend(named(&http.block, "server").filter_map(|directive| server(&directive.block, &outer)));
    }

    Ok(servers)
}

fn named<'a>(block: &'a [Directive], name: &'static str) -> impl Iterator<Item = &'a Directive> {
    block.iter().filter(move |directive| directive.name == name)
}

fn location(directive: &Directive, outer: &Rules) -> Option<Location> {
    let (path, is_exact) = match directive.args.as_slice() {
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
        rules: rules(&directive.block, outer),
    })
}

fn server(block: &[Directive], outer: &Rules) -> Option<Server> {
    let rules = rules(block, outer);
    let locations = named(block, "location")
        .filter_map(|directive| location(directive, &rules))
        .collect();

    let mut ports = Vec::new();
    for listen in named(block, "listen") {
        let address = listen.args.first().map_or("", String::as_str);
        if listen.args.iter().any(|arg| arg == "ssl" || arg == "quic") {
            eprintln!(
                "nginx: the stand-in has no TLS and ignores `listen {}`",
                listen.args.join(" ")
            );
            continue;
        }
        let port = address.rsplit_once(':').map_or(address, |(_, port)| port);
        // An address alone means port 80.
        ports.push(port.parse().unwrap_or(80));
    }

    if named(block, "listen").next().is_none() {
        ports.push(80);
    }
    if ports.is_empty() {
        return None;
    }

    Some(Server {
        ports,
        names: named(block, "server_name")
            .flat_map(|directive| directive.args.clone())
            .collect(),
        locations,
        rules,
    })
}

fn rules(block: &[Directive], outer: &Rules) -> Rules {
    let mut rules = outer.clone();
    for Directive { name, args, .. } in block {
        let first = args.first().cloned().unwrap_or_default();
        match name.as_str() {
            "root" => {
                rules.root = first.into();
                rules.alias = None;
            }
            "alias" => rules.alias = Some(first.into()),
            "index" => rules.index.clone_from(args),
            "try_files" => rules.try_files.clone_from(args),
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
            name if !name.ends_with("_pass") && HARMLESS.iter().any(|known| name.starts_with(known)) => {}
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
    let mut words = words(&text)
        .with_context(|| path.display().to_string())?
        .into_iter();
    block(&mut words, path, depth, false).with_context(|| path.display().to_string())
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Word {
    Text(String),
    /// `;`, `{` or `}`
    Mark(char),
}

fn words(text: &str) -> anyhow::Result<Vec<Word>> {
    let mut words = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            c if c.is_whitespace() => {}
            '#' => while chars.next_if(|c| *c != '\n').is_some() {},
            ';' | '{' | '}' => words.push(Word::Mark(c)),
            '"' | '\'' => {
                let mut word = String::new();
                loop {
                    match chars.next().context("unterminated quoted string")? {
                        end if end == c => break,
                        '\\' => match chars.next() {
                            Some('n') => word.push('\n'),
                            Some('t') => word.push('\t'),
                            Some(next) => word.push(next),
                            None => {}
                        },
                        other => word.push(other),
                    }
                }
                words.push(Word::Text(word));
            }
            _ => {
                let mut word = String::from(c);
                // `${name}` contains a brace.
                while let Some(next) = chars.next_if(|c| !c.is_whitespace() && !matches!(c, ';' | '{' | '}'))
                {
                    word.push(next);
                }
                words.push(Word::Text(word));
            }
        }
    }

    Ok(words)
}

fn block(
    words: &mut IntoIter<Word>,
    file: &Path,
    depth: u8,
    is_inner: bool,
) -> anyhow::Result<Vec<Directive>> {
    let mut directives = Vec::new();
    let mut current: Vec<String> = Vec::new();
    loop {
        let Some(word) = words.next() else {
            if is_inner || !current.is_empty() {
                bail!("unexpected end of file, expecting \";\" or \"}}\"");
            }
            return Ok(directives);
        };

        match word {
            Word::Text(text) => current.push(text),
            Word::Mark('}') if is_inner && current.is_empty() => return Ok(directives),
            Word::Mark('}') => bail!("unexpected \"}}\""),
            Word::Mark(mark) => {
                let mut args = std::mem::take(&mut current).into_iter();
                let Some(name) = args.next() else {
                    bail!("unexpected {mark:?}");
                };

                let block = if mark == '{' {
                    block(words, file, depth, true)?
                } else {
                    Vec::new()
                };
                let args: Vec<String> = args.collect();

                if name == "include" {
                    for path in included(file, args.first().map_or("", String::as_str)) {
                        directives.extend(self::directives(&path, depth + 1)?);
                    }
                } else {
                    directives.push(Directive { name, args, block });
                }
            }
        }
    }
}

/// Files that match `DIR/*.conf`, or the one file if it exists: `mime.types` is part of the stand-in.
fn included(file: &Path, pattern: &str) -> Vec<PathBuf> {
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

    let mut found: Vec<PathBuf> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(start) && name.ends_with(end))
        .map(|name| dir.join(name))
        .filter(|path| path.is_file())
        .collect();
    found.compact_sort();
    found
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
        assert_eq!(
            (server.ports.as_slice(), server.names.as_slice()),
            (&[8080, 8080][..], &["shop.test".to_string()][..])
        );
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
            assert!(
                error.contains(problem) && error.contains("nginx.conf"),
                "{text}: {error}"
            );
        }
    }
}
