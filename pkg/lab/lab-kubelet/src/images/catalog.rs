//! The images that tutorials and charts use, and the stand-in for all others.

use std::path::PathBuf;

use super::reference::Reference;
use super::stand_in::Flags;
use super::{ContainerContext, ImageRequest, PATH, SKIP, SVCNET};
use crate::container::{ImageFile, User};

/// Ports of an unknown image that declares none: most web servers use one of them.
const DEFAULT_PORTS: [u16; 2] = [80, 8080];

/// Flags with which charts choose the ports of a server.
const PORT_FLAGS: [&str; 5] = ["port", "http-port", "grpc-port", "metrics-port", "port-metrics"];

/// The description of images that run no server.
pub const PROGRAMS: &str = "its commands are the programs of this machine";

/// The contents and defaults of an image, as in a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    pub entrypoint: Vec<String>,
    pub arguments: Vec<String>,
    pub path: String,
    pub working_dir: PathBuf,
    pub user: User,
    pub files: Vec<ImageFile>,
    /// The TCP ports on which the image's server listens.
    pub ports: Vec<u16>,
    /// Describes the image's server, as the end of a sentence.
    pub does: String,
}

/// Images that users run for a shell or a command, each with its default program.
const SHELLS: &[(&str, &[&str])] = &[
    ("almalinux", &["/bin/bash"]),
    ("alpine", &["/bin/sh"]),
    ("amazonlinux", &["/bin/bash"]),
    ("bash", &["bash"]),
    ("busybox", &["sh"]),
    ("busyboxplus", &["sh"]),
    ("centos", &["/bin/bash"]),
    ("debian", &["bash"]),
    ("dnsutils", &["bash"]),
    ("fedora", &["/bin/bash"]),
    ("golang", &["bash"]),
    ("jessie-dnsutils", &["sleep", "infinity"]),
    ("netshoot", &["sh"]),
    ("node", &["node"]),
    ("perl", &["perl", "-de0"]),
    ("python", &["python3"]),
    ("rockylinux", &["/bin/bash"]),
    ("ruby", &["irb"]),
    ("ubuntu", &["/bin/bash"]),
];

/// A web server from tutorials that responds to every request with the same text.
struct EchoServer {
    /// The owner of the repository. `None` matches any owner.
    owner: Option<&'static str>,
    name: &'static str,
    port: u16,
    /// The response. `{host}` is the pod's name and `{tag}` the image's tag; the server substitutes the
    /// request's variables.
    template: &'static str,
}

impl EchoServer {
    fn matches(&self, owner: &str, name: &str) -> bool {
        self.name == name && self.owner.is_none_or(|expected| expected == owner)
    }
}

const ECHO_SERVERS: &[EchoServer] = &[
    EchoServer {
        owner: Some("ealen"),
        name: "echo-server",
        port: 80,
        template: REQUEST_TEMPLATE,
    },
    EchoServer {
        owner: None,
        name: "echo-server",
        port: 8080,
        template: REQUEST_TEMPLATE,
    },
    EchoServer {
        owner: None,
        name: "echoserver",
        port: 8080,
        template: ECHOSERVER_TEMPLATE,
    },
    EchoServer {
        owner: None,
        name: "http-https-echo",
        port: 8080,
        template: REQUEST_TEMPLATE,
    },
    EchoServer {
        owner: None,
        name: "hello-app",
        port: 8080,
        template: "Hello, world!\nVersion: {tag}.0\nHostname: {host}\n",
    },
    EchoServer {
        owner: None,
        name: "hello-kubernetes",
        port: 8080,
        template: "Hello world!\npod: {host}\n",
    },
    EchoServer {
        owner: None,
        name: "hpa-example",
        port: 80,
        template: "OK!",
    },
    EchoServer {
        owner: None,
        name: "kubernetes-bootcamp",
        port: 8080,
        template: "Hello Kubernetes bootcamp! | Running on: {host} | v={tag}\n",
    },
    EchoServer {
        owner: None,
        name: "kubia",
        port: 8080,
        template: "You've hit {host}\n",
    },
    EchoServer {
        owner: None,
        name: "podinfo",
        port: 9898,
        template: "{\"hostname\": \"{host}\", \"version\": \"{tag}\"}\n",
    },
    EchoServer {
        owner: Some("nginxdemos"),
        name: "hello",
        port: 80,
        template: "Server name: {host}\nURI: {uri}\n",
    },
    EchoServer {
        owner: Some("rancher"),
        name: "hello-world",
        port: 80,
        template: "Hello world!\nMy hostname is {host}\n",
    },
];

const REQUEST_TEMPLATE: &str = "Request served by {host}\n\n{request}";
const ECHOSERVER_TEMPLATE: &str = "\n\nHostname: {host}\n\n\
    Request Information:\n\
    \tclient_address={client_ip}\n\
    \tmethod={method}\n\
    \treal path={path}\n\
    \tquery={query}\n\n\
    Request Headers:\n{headers}\n\
    Request Body:\n\t{body}\n\n";

/// Returns the stand-in for an image.
pub fn image(reference: &Reference, request: &ImageRequest, add_command: &str) -> Image {
    image_in(reference, request, &ContainerContext::default(), add_command)
}

/// Whether a container's command is the server of a known image, such as `./podinfo`. This machine lacks that
/// program.
pub(super) fn is_image_entrypoint(reference: &Reference, program: &str) -> bool {
    let name = reference.name();
    let is_known = ECHO_SERVERS.iter().any(|server| server.name == name);
    is_known && program.rsplit('/').next() == Some(name)
}

pub(super) fn image_in(
    reference: &Reference,
    request: &ImageRequest,
    context: &ContainerContext,
    add_command: &str,
) -> Image {
    let name = reference.name();
    let name = name.strip_suffix("-alpine").unwrap_or(name);
    let owner = reference.owner();
    let tag = reference.tag.as_deref().unwrap_or("latest");

    if let Some((_, program)) = SHELLS.iter().find(|(known, _)| *known == name) {
        return Image {
            arguments: to_strings(program),
            does: PROGRAMS.to_string(),
            ..Image::empty()
        };
    }

    if let Some(server) = ECHO_SERVERS.iter().find(|server| server.matches(owner, name)) {
        let text = server
            .template
            .replace("{host}", &request.hostname)
            .replace("{tag}", tag.trim_start_matches('v'));
        let ports = [server.port];
        let optional = optional_ports(&ports, request, &[], &context.sibling_ports);
        let description = format!(
            "svcnet responds on port {}",
            format_ports(&[&ports[..], &optional].concat())
        );
        return echo_server(&ports, &optional, &text, description);
    }

    match name {
        "nginx" if owner.starts_with("bitnami") => nginx(&[8080], "/app", 1001),
        "nginx-unprivileged" => nginx(&[8080], "/usr/share/nginx/html", 101),
        "nginx" | "network-multitool" => nginx(&[80], "/usr/share/nginx/html", 0),
        "myapp" => myapp(tag, &request.hostname),
        "httpd" => httpd(),
        "redis" | "valkey" => redis(),
        "http-echo" => server(
            "http-echo",
            &[],
            &[5678],
            "svcnet responds with the value of -text",
        ),
        "whoami" => server(
            "whoami",
            &[],
            &[80],
            "svcnet responds with the request and the pod's addresses",
        ),
        "agnhost" => server(
            "agnhost",
            &["pause"],
            &[],
            "svcnet runs netexec, serve-hostname and pause",
        ),
        "pause" => server("pause", &[], &[], "svcnet waits"),
        "curl" => curl(),
        "kubectl" => Image {
            entrypoint: to_strings(&["kubectl"]),
            does: PROGRAMS.to_string(),
            ..Image::empty()
        },
        _ => unknown_image(reference, request, context, add_command),
    }
}

impl Image {
    fn empty() -> Self {
        Self {
            entrypoint: Vec::new(),
            arguments: Vec::new(),
            path: PATH.to_string(),
            working_dir: "/".into(),
            user: User::default(),
            files: Vec::new(),
            ports: Vec::new(),
            does: String::new(),
        }
    }
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

fn text(path: &str, text: &str) -> ImageFile {
    ImageFile {
        path: path.into(),
        content: text.as_bytes().to_vec(),
        executable: false,
    }
}

/// A program that emulates the image's own, for users who start it themselves: `sh -c '…; nginx'`.
fn script(path: &str, kind: &str) -> ImageFile {
    ImageFile {
        executable: true,
        ..text(
            path,
            &format!("#!/bin/sh\nexec {SVCNET} stand-in {kind} \"$@\"\n"),
        )
    }
}

fn server(kind: &str, arguments: &[&str], ports: &[u16], description: &str) -> Image {
    Image {
        entrypoint: to_strings(&[SVCNET, "stand-in", kind]),
        arguments: to_strings(arguments),
        files: vec![script(&format!("/{kind}"), kind)],
        ports: ports.to_vec(),
        does: description.to_string(),
        ..Image::empty()
    }
}

/// Serves the document root from its configuration. Users may change both.
fn nginx(ports: &[u16], root: &str, uid: u32) -> Image {
    let main = "events {}\nhttp {\n    include /etc/nginx/conf.d/*.conf;\n}\n";
    let listen: String = ports.iter().map(|port| format!("    listen {port};\n")).collect();
    let site = format!("server {{\n{listen}    root {root};\n    index index.html index.htm;\n}}\n");
    Image {
        arguments: to_strings(&[SVCNET, "stand-in", "nginx", "-g", "daemon off;"]),
        user: User { uid, gid: uid },
        files: vec![
            script("/usr/sbin/nginx", "nginx"),
            text("/etc/nginx/nginx.conf", main),
            text("/etc/nginx/conf.d/default.conf", &site),
            text(&format!("{root}/index.html"), WELCOME),
        ],
        ports: ports.to_vec(),
        does: format!("svcnet serves {root} on port {}", format_ports(ports)),
        ..Image::empty()
    }
}

fn format_ports(ports: &[u16]) -> String {
    let numbers: Vec<String> = ports.iter().map(ToString::to_string).collect();
    numbers.join(" and ")
}

const WELCOME: &str = "<!DOCTYPE html>
<html>
<head><title>Welcome to nginx!</title></head>
<body>
<h1>Welcome to nginx!</h1>
<p>svcnet emulates nginx in this lab. It serves the files in this directory: edit them, and reload the \
page.</p>
</body>
</html>
";

/// ikubernetes/myapp, whose versions tutorials roll out: nginx with two pages. svcnet's own image of that
/// name listens on 8080.
fn myapp(tag: &str, hostname: &str) -> Image {
    let root = "/usr/share/nginx/html";
    let index = format!("Hello MyApp | Version: {tag} | <a href=\"hostname.html\">{hostname}</a>\n");

    let mut image = nginx(&[80, 8080], root, 0);
    image.files.pop();
    image.files.extend([
        text(&format!("{root}/index.html"), &index),
        text(&format!("{root}/hostname.html"), &format!("{hostname}\n")),
    ]);

    image.does = "svcnet responds with the version and the pod's name on ports 80 and 8080".to_string();
    image
}

fn httpd() -> Image {
    let root = "/usr/local/apache2";
    Image {
        arguments: to_strings(&[SVCNET, "stand-in", "httpd"]),
        path: format!("{root}/bin:{PATH}"),
        working_dir: root.into(),
        files: vec![
            script(&format!("{root}/bin/httpd-foreground"), "httpd"),
            script(&format!("{root}/bin/httpd"), "httpd"),
            text(
                &format!("{root}/htdocs/index.html"),
                "<html><body><h1>It works!</h1></body></html>\n",
            ),
        ],
        ports: vec![80],
        does: format!("svcnet serves {root}/htdocs on port 80"),
        ..Image::empty()
    }
}

fn redis() -> Image {
    Image {
        arguments: to_strings(&[SVCNET, "stand-in", "redis-server"]),
        working_dir: "/data".into(),
        files: ["redis-server", "redis-cli"]
            .map(|name| script(&format!("/usr/local/bin/{name}"), name))
            .to_vec(),
        ports: vec![6379],
        does: "svcnet runs a minimal in-memory Redis on port 6379".to_string(),
        ..Image::empty()
    }
}

/// Like the real image's entrypoint, passes arguments that are not a program to curl.
fn curl() -> Image {
    let script = r#"command -v -- "$1" >/dev/null && exec "$@"; exec curl "$@""#;
    Image {
        entrypoint: to_strings(&["sh", "-c", script, "curl"]),
        arguments: to_strings(&["curl"]),
        does: PROGRAMS.to_string(),
        ..Image::empty()
    }
}

/// Responds to every path with 200, so that probes succeed. The `optional` ports are skipped if they are in
/// use.
fn echo_server(ports: &[u16], optional: &[u16], text: &str, description: String) -> Image {
    let mut entrypoint = to_strings(&[SVCNET, "stand-in", "answer"]);
    entrypoint.extend(ports.iter().map(|port| format!("--port={port}")));
    entrypoint.extend(optional.iter().map(|port| format!("--optional-port={port}")));
    // The container's arguments follow. They are meant for another program.
    entrypoint.extend([format!("--text={text}"), "--".to_string()]);

    Image {
        entrypoint,
        ports: [ports, optional].concat(),
        does: description,
        ..Image::empty()
    }
}

/// The ports other than `known` that appear in the container's arguments or probes, unless they belong to
/// another container.
fn optional_ports(
    known: &[u16],
    request: &ImageRequest,
    probe_ports: &[u16],
    sibling_ports: &[u16],
) -> Vec<u16> {
    let flags = Flags(&request.args);
    let in_flags = PORT_FLAGS
        .iter()
        .flat_map(|name| flags.ports(name, &[]).unwrap_or_default());
    let mut ports: Vec<u16> = in_flags.chain(probe_ports.iter().copied()).collect();

    ports.retain(|port| *port != 0 && !known.contains(port) && !sibling_ports.contains(port));
    ports.sort();
    ports.dedup();
    ports
}

fn unknown_image(
    reference: &Reference,
    request: &ImageRequest,
    context: &ContainerContext,
    add_command: &str,
) -> Image {
    let hint = format!("To run your own program: {add_command} {reference} -- PROGRAM [ARGUMENT]...");
    if context.is_task {
        // A server would never exit, and block whatever waits for the task.
        let description = format!("it does none of the image's work, and exits with status 0. {hint}");
        let mut entrypoint = to_strings(&SKIP);
        entrypoint.push(format!("{reference} is a stand-in: {description}"));
        return Image {
            entrypoint,
            does: description,
            ..Image::empty()
        };
    }

    let ports = match (request.ports.as_slice(), request.has_neighbours) {
        ([], false) => &DEFAULT_PORTS[..],
        (declared, _) => declared,
    };
    let text = format!(
        "{reference} in pod {}: {{method}} {{uri}}\nThis is a stand-in. {hint}\n",
        request.hostname
    );

    let optional = optional_ports(ports, request, &context.probe_ports, &context.sibling_ports);
    let description = match [ports, &optional].concat().as_slice() {
        [] => format!("it declares no port, so svcnet only sleeps. {hint}"),
        ports => format!(
            "svcnet responds with its name on port {}. {hint}",
            format_ports(ports)
        ),
    };

    echo_server(ports, &optional, &text, description)
}
