//! Emulations of the servers in images: `svcnet stand-in KIND [ARGUMENT]...`, inside a container.
//!
//! Hundreds of them run in a lab, so an idle one must cost almost nothing: a single thread that waits without
//! a timer.
//!
//! | module | content |
//! |---|---|
//! | [`event_loop`] | sockets and connections |
//! | [`http`] | requests, responses and the access log |
//! | [`site`], [`nginx_config`] | files of a directory, as nginx and httpd serve them |
//! | [`handlers`] | responses that describe the request and the pod |
//! | [`threaded`] | TLS and gRPC, for the probes of unknown images |
//! | [`redis`] | a small Redis, and `redis-cli` |

mod event_loop;
mod handlers;
mod http;
mod nginx_config;
mod redis;
mod site;
mod threaded;

use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::event_loop::Sockets;
use self::handlers::{Agnhost, TextHandler};
use self::http::Http;
use self::redis::Redis;
use self::site::{Server, Site};
use self::threaded::AnyProtocol;

/// Runs the command. `arguments` are the words after `stand-in`.
pub fn main(arguments: &[String]) -> ExitCode {
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            _ = writeln!(io::stderr(), "svcnet, standing in: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[String]) -> anyhow::Result<()> {
    let Some((kind, arguments)) = arguments.split_first() else {
        bail!("the server kind is missing: this command is meant for the containers of a lab");
    };

    let flags = Flags(arguments);
    match kind.as_str() {
        "nginx" => nginx(&flags),

        "httpd" => {
            let site = Site::new(
                "Apache (svcnet stand-in)",
                vec![Server::of(80, "/usr/local/apache2/htdocs")],
            );
            serve(&[80], &[], site)
        }

        "answer" => serve_template(arguments),

        "http-echo" => {
            let text = flags
                .last("text")
                .map(str::to_string)
                .or_else(|| std::env::var("ECHO_TEXT").ok())
                .filter(|text| !text.is_empty())
                .context("-text is missing, and the variable ECHO_TEXT is empty")?;
            let ports = flags.ports("listen", &[5678])?;
            serve(&ports, &[], TextHandler::text(&text))
        }

        "whoami" => {
            let port = std::env::var("WHOAMI_PORT_NUMBER")
                .ok()
                .and_then(|port| port.parse().ok());
            let name = flags
                .last("name")
                .map(str::to_string)
                .or_else(|| std::env::var("WHOAMI_NAME").ok());

            let ports = flags.ports("port", &[port.unwrap_or(80)])?;
            serve(&ports, &[], TextHandler::whoami(name.as_deref()))
        }

        "agnhost" => agnhost(&flags),
        "pause" => pause(),

        // The container's arguments follow the message. They are meant for another program.
        "skip" => {
            let message = arguments.first().map_or("", String::as_str);
            writeln!(io::stdout(), "{message}")?;
            Ok(())
        }

        "redis-server" => {
            let ports = flags.ports("port", &[6379])?;
            let sockets = Sockets::listen(&ports, &[])?;
            Ok(event_loop::run(sockets, &mut Redis::default())?)
        }

        "redis-cli" => {
            let host = flags.last("h").unwrap_or("127.0.0.1");
            let port = flags.ports("p", &[6379])?[0];

            // Flags and their values come first.
            let mut command = arguments;
            while let [flag, rest @ ..] = command
                && flag.starts_with('-')
            {
                command = if matches!(flag.as_str(), "-h" | "-p") {
                    rest.get(1..).unwrap_or_default()
                } else {
                    rest
                };
            }

            redis::client(host, port, command)
        }

        other => bail!("unknown server kind {other:?}"),
    }
}

fn serve(tcp: &[u16], udp: &[u16], handler: impl http::Handler) -> anyhow::Result<()> {
    let sockets = Sockets::listen(tcp, udp)?;
    Ok(event_loop::run(sockets, &mut Http(handler))?)
}

/// Arguments after `--` are those of the container, for the program that this one replaces.
fn serve_template(arguments: &[String]) -> anyhow::Result<()> {
    let flags = Flags(arguments.split(|word| word == "--").next().unwrap_or_default());
    let ports = flags.ports("port", &[])?;
    let mut sockets = Sockets::listen(&ports, &[])?;

    for port in flags.ports("optional-port", &[])? {
        if let Err(error) = sockets.add_tcp(port) {
            eprintln!("svcnet, standing in: {error}");
        }
    }

    let mut protocol = AnyProtocol::new(flags.last("text").unwrap_or_default());
    Ok(event_loop::run(sockets, &mut protocol)?)
}

/// Sleeps until a signal arrives.
fn pause() -> anyhow::Result<()> {
    serve(&[], &[], TextHandler::text(""))
}

const NGINX_CONFIG: &str = "/etc/nginx/nginx.conf";
const NGINX_PID: &str = "/run/nginx.pid";

fn nginx(flags: &Flags<'_>) -> anyhow::Result<()> {
    let config = flags.last("c").unwrap_or(NGINX_CONFIG);
    if flags.has("v") || flags.has("V") {
        eprintln!("nginx version: {}", site::NGINX);
        return Ok(());
    }

    if let Some(signal) = flags.last("s") {
        let signal = match signal {
            "reload" => Signal::SIGHUP,
            "stop" | "quit" => Signal::SIGTERM,
            other => bail!("unknown signal {other:?}: use reload, quit or stop"),
        };

        let pid = std::fs::read_to_string(NGINX_PID)
            .ok()
            .and_then(|pid| pid.trim().parse().ok())
            .with_context(|| format!("nginx is not running: no valid PID in {NGINX_PID}"))?;
        return Ok(kill(Pid::from_raw(pid), signal)?);
    }

    let site = Site::nginx(Path::new(config))?;
    if flags.has("t") || flags.has("T") {
        eprintln!("nginx: configuration file {config} test is successful");
        return Ok(());
    }

    // Errors are ignored: only `nginx -s` needs the PID file.
    _ = std::fs::write(NGINX_PID, std::process::id().to_string());
    serve(&site.ports(), &[], site)
}

fn agnhost(flags: &Flags<'_>) -> anyhow::Result<()> {
    match flags.0.first().map(String::as_str) {
        Some("netexec") => {
            let tcp = flags.ports("http-port", &[8080])?;
            println!("Started HTTP server on port {}", tcp[0]);

            let udp = flags.ports("udp-port", &[8081])?;
            serve(&tcp, &udp, Agnhost::new())
        }
        Some("serve-hostname") => {
            let ports = flags.ports("port", &[9376])?;
            serve(&ports, &[], TextHandler::text(&handlers::hostname()))
        }
        Some("test-webserver") => {
            let ports = flags.ports("port", &[80])?;
            serve(&ports, &[], TextHandler::text(""))
        }
        Some("pause") | None => pause(),
        Some(other) => {
            bail!("agnhost {other}: the lab only supports netexec, serve-hostname, test-webserver and pause")
        }
    }
}

/// Flags in Go's syntax: `-name value`, `--name=value`.
pub(super) struct Flags<'a>(pub(super) &'a [String]);

impl<'a> Flags<'a> {
    fn all(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().enumerate().filter_map(move |(index, word)| {
            let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?;
            match flag.split_once('=') {
                Some((flag, value)) if flag == name => Some(value),
                None if flag == name => self.0.get(index + 1).map(String::as_str),
                _ => None,
            }
        })
    }

    fn last(&self, name: &str) -> Option<&'a str> {
        self.all(name).last()
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|word| word.trim_start_matches('-') == name)
    }

    /// Port numbers, also as `:5678` or `0.0.0.0:5678`.
    pub(super) fn ports(&self, name: &str, default: &[u16]) -> anyhow::Result<Vec<u16>> {
        let mut ports = Vec::new();
        for text in self.all(name) {
            let digits = text.rsplit_once(':').map_or(text, |(_, port)| port);
            let port = digits
                .parse()
                .with_context(|| format!("-{name}: {text:?} is not a port"))?;
            ports.push(port);
        }

        Ok(if ports.is_empty() { default.to_vec() } else { ports })
    }
}
