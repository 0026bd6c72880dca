//! nginx and haproxy with one worker each, and the backend.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use super::{BACKEND, HAPROXY, NGINX, Ports};

/// The body of the backend's responses.
pub(super) const BODY: &str = "hello\n";
const PAGE_BYTES: usize = 2 << 10;

/// The headers that ingress-nginx sends to backends.
const HEADERS: &str = "proxy_set_header Host $http_host; proxy_set_header X-Request-ID $request_id;
    proxy_set_header X-Real-IP $remote_addr; proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header X-Forwarded-Host $http_host; proxy_set_header X-Forwarded-Port $server_port;
    proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Scheme $scheme;
    proxy_set_header X-Scheme $scheme; proxy_set_header X-Original-Forwarded-For $http_x_forwarded_for;";

/// The rules that set [`HEADERS`] in HAProxy, which adds `X-Forwarded-For` with an option.
const HAPROXY_HEADERS: &str = "http-request set-header X-Request-ID %[uuid]
    http-request set-header X-Real-IP %[src]
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-request set-header X-Forwarded-Port %[dst_port]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    http-request set-header X-Forwarded-Scheme %[ssl_fc,iif(https,http)]
    http-request set-header X-Scheme %[ssl_fc,iif(https,http)]";

/// Streams bodies in parts of 64 KiB. With ingress-nginx's 4 KiB, nginx would be several times slower.
const UNBUFFERED: &str = "proxy_buffering off; proxy_request_buffering off;
    proxy_buffer_size 64k; proxy_buffers 4 64k; client_body_buffer_size 64k;";

/// A program that serves in the foreground, and is stopped when dropped.
pub(super) struct Program(Child);

pub(super) fn backend(directory: &Path) -> Result<Program> {
    let text = BODY.trim_end();
    let port = BACKEND.port();
    let page = "x".repeat(PAGE_BYTES);
    let root = directory.display();
    // `return` would respond before an upload has arrived, but `proxy_pass` reads it first.
    let server = format!(
        "server {{
          listen {port} backlog=4096;
          location / {{ return 200 '{text}\\n'; }}
          location = /page {{ return 200 {page}; }}
          location = /large {{ root {root}; sendfile on; }}
          location = /upload {{
            client_body_buffer_size 8m; proxy_pass http://{BACKEND}/;
            proxy_pass_request_body off; proxy_set_header Content-Length '';
          }}
        }}"
    );
    start_nginx(&directory.join("backend"), &server, port)
}

pub(super) fn nginx(directory: &Path, certificate: &str, key: &str) -> Result<Program> {
    let directory = directory.join("proxy");
    fs::create_dir(&directory)?;
    fs::write(directory.join("crt"), certificate)?;
    fs::write(directory.join("key"), key)?;

    let path = directory.display();
    let Ports { http, https } = NGINX;
    // TLS is configured as in ingress-nginx.
    let servers = format!(
        "upstream backend {{ server {BACKEND}; keepalive 320; keepalive_requests 1000000000; }}
        server {{
          listen 127.0.0.1:{http} backlog=4096; listen 127.0.0.1:{https} ssl http2 backlog=4096;
          ssl_certificate {path}/crt; ssl_certificate_key {path}/key; ssl_protocols TLSv1.2 TLSv1.3;
          ssl_session_cache shared:SSL:10m; ssl_session_tickets off; ssl_buffer_size 4k;
          proxy_http_version 1.1; {HEADERS} proxy_set_header Connection '';
          location / {{ proxy_pass http://backend; }}
          location = /large {{ proxy_pass http://backend; {UNBUFFERED} }}
          location = /upload {{ proxy_pass http://backend; {UNBUFFERED} }}
        }}"
    );
    start_nginx(&directory, &servers, http)
}

pub(super) fn start_nginx(directory: &Path, servers: &str, port: u16) -> Result<Program> {
    fs::create_dir_all(directory)?;
    write_config(directory, servers)?;

    let mut command = Command::new("nginx");
    command
        .arg("-p")
        .arg(directory)
        .arg("-c")
        .arg(directory.join("config"))
        // Otherwise the backend maps a new buffer for each upload, and its page faults limit the rate.
        .env("MALLOC_MMAP_THRESHOLD_", (16 << 20).to_string())
        .env("MALLOC_TRIM_THRESHOLD_", (128 << 20).to_string());
    Program::start(command, port)
}

pub(super) fn write_config(directory: &Path, servers: &str) -> Result<()> {
    let path = directory.display();
    let config = format!(
        "daemon off; worker_processes 1; pid {path}/pid; error_log {path}/log;
        events {{ worker_connections 4096; }}
        http {{
          client_max_body_size 0;
          access_log off; keepalive_requests 1000000000; server_names_hash_max_size 65536;
          client_body_temp_path {path}/a; proxy_temp_path {path}/b; fastcgi_temp_path {path}/c;
          uwsgi_temp_path {path}/d; scgi_temp_path {path}/e;
          {servers}
        }}"
    );
    fs::write(directory.join("config"), config)?;
    Ok(())
}

pub(super) fn haproxy(directory: &Path, certificate: &str, key: &str) -> Result<Program> {
    let file = directory.join("haproxy");
    let pem = directory.join("haproxy.pem");
    let Ports { http, https } = HAPROXY;
    fs::write(&pem, [certificate, key].concat())?;

    let pem = pem.display();
    let config = format!(
        "global
          nbthread 1
          tune.pipesize 262144
        defaults
          mode http
          timeout connect 5s
          timeout client 60s
          timeout server 60s
          http-reuse always
          option forwardfor
          option splice-request
          option splice-response
        frontend f
          bind 127.0.0.1:{http}
          bind 127.0.0.1:{https} ssl crt {pem} alpn h2,http/1.1 prefer-client-ciphers
          {HAPROXY_HEADERS}
          default_backend b
        backend b
          server s {BACKEND}\n"
    );

    fs::write(&file, config)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&file);
    Program::start(command, http)
}

impl Program {
    /// Waits until the program accepts connections.
    pub(super) fn start(mut command: Command, port: u16) -> Result<Self> {
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let child = command
            .spawn()
            .with_context(|| format!("{command:?} does not start (Debian: nginx-light haproxy wrk)"))?;

        let program = Self(child);
        svcnet_e2e::until("the program accepts connections", || {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()
        });
        Ok(program)
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }

    pub(super) fn signal(&self, signal: nix::sys::signal::Signal) -> Result<()> {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.pid())?);
        Ok(nix::sys::signal::kill(pid, signal)?)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // nginx stops its worker only on SIGTERM, hence no SIGKILL.
        _ = self.signal(nix::sys::signal::Signal::SIGTERM);
        _ = self.0.wait();
    }
}
