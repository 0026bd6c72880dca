//! The default program of pods: responds with its own name or the client's address.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use svcnet_model::types::Protocol;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use super::spec::ContainerPort;
pub use crate::compat::pod_responder::*;

/// Maximum line length of the plain-text protocol, in bytes.
const LINE_MAX: u64 = 512;

#[derive(Debug, Clone)]
pub struct Responder {
    pub name: String,
    /// Text before the name in the response to `/`, for example a version.
    pub greeting: Option<String>,
    pub ports: Vec<ContainerPort>,
}

#[derive(Debug)]
struct Names {
    name: String,
    /// The response to `/`.
    greeting: String,
}

/// Returns the response to `word`, which is the path of an HTTP request, or a line over plain TCP or UDP.
fn response_text(word: &str, names: &Names, client: SocketAddr) -> Option<String> {
    match word {
        "" => Some(format!("{}\n", names.greeting)),
        "hostname" => Some(format!("{}\n", names.name)),
        "clientip" => Some(format!(
            "{}\n",
            SocketAddr::new(client.ip().to_canonical(), client.port())
        )),
        _ => None,
    }
}

impl Responder {
    /// Serves all ports until it is cancelled.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut servers = JoinSet::new();
        let greeting = match self.greeting {
            Some(greeting) => format!("{greeting} {}", self.name),
            None => self.name.clone(),
        };

        let names = Arc::new(Names {
            name: self.name,
            greeting,
        });

        for port in &self.ports {
            spawn_server(&mut servers, port, names.clone())
                .await
                .with_context(|| format!("listen on port {port}"))?;
        }

        while servers.join_next().await.is_some() {}
        std::future::pending().await
    }
}

async fn spawn_server(servers: &mut JoinSet<()>, port: &ContainerPort, names: Arc<Names>) -> io::Result<()> {
    match port.protocol {
        Protocol::Tcp => {
            let listener = listen_tcp(port.number).await?;
            servers.spawn(serve_tcp(listener, names));
        }
        Protocol::Udp => {
            let socket = bind_udp(port.number).await?;
            servers.spawn(serve_udp(socket, names));
        }
        Protocol::Sctp => return Err(io::ErrorKind::Unsupported.into()),
    }

    Ok(())
}

/// Listens on both address families, or on IPv4 if the kernel has no IPv6.
async fn listen_tcp(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind(("::", port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind(("0.0.0.0", port)).await,
    }
}

async fn bind_udp(port: u16) -> io::Result<UdpSocket> {
    match UdpSocket::bind(("::", port)).await {
        Ok(socket) => Ok(socket),
        Err(_) => UdpSocket::bind(("0.0.0.0", port)).await,
    }
}

async fn serve_tcp(listener: TcpListener, names: Arc<Names>) {
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let names = names.clone();
                svcnet_runtime::task::spawn(async move {
                    if let Err(error) = serve_connection(stream, client, names).await {
                        tracing::debug!(%error, src.addr = %client, "connection failed");
                    }
                });
            }
            Err(error) => {
                // The process may be out of file descriptors until other connections close.
                tracing::debug!(%error, "cannot accept a connection");
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        }
    }
}

/// Serves HTTP if the first byte is a capital letter, as in all methods, and otherwise the plain-text
/// protocol.
async fn serve_connection(stream: TcpStream, client: SocketAddr, names: Arc<Names>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Ok(());
    }
    if !first[0].is_ascii_uppercase() {
        return serve_plain(stream, client, &names).await;
    }

    let service = service_fn(move |request: Request<Incoming>| {
        let response = respond(request.uri().path(), &names, client);
        async move { Ok::<_, Infallible>(response) }
    });
    hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}

fn respond(path: &str, names: &Names, client: SocketAddr) -> Response<Full<Bytes>> {
    let (status, text) = match response_text(path.trim_start_matches('/'), names, client) {
        Some(text) => (StatusCode::OK, text),
        None => (
            StatusCode::NOT_FOUND,
            format!("{} answers /, /hostname and /clientip\n", names.name),
        ),
    };

    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static("text/plain"),
    );
    response
}

/// Responds to one word per line until the client closes the connection. Complete words without a newline are
/// accepted too, because `printf hostname | nc` sends none.
async fn serve_plain(stream: TcpStream, client: SocketAddr, names: &Names) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    loop {
        let buffered = read.fill_buf().await?;
        if buffered.is_empty() {
            return Ok(());
        }

        let (word, length) = match buffered.iter().position(|b| *b == b'\n') {
            Some(end) => (&buffered[..end], end + 1),
            None if buffered == b"hostname" || buffered == b"clientip" => (buffered, buffered.len()),
            None => {
                // An incomplete line: wait for the rest.
                let mut line = Vec::new();
                (&mut read).take(LINE_MAX).read_until(b'\n', &mut line).await?;
                write
                    .write_all(plain_response(&line, client, names).as_bytes())
                    .await?;
                continue;
            }
        };

        let text = plain_response(word, client, names);
        read.consume(length);
        write.write_all(text.as_bytes()).await?;
    }
}

fn plain_response(line: &[u8], client: SocketAddr, names: &Names) -> String {
    let word = String::from_utf8_lossy(line);
    response_text(word.trim(), names, client)
        .unwrap_or_else(|| format!("{} answers hostname and clientip\n", names.name))
}

async fn serve_udp(socket: UdpSocket, names: Arc<Names>) {
    let mut datagram = [0; LINE_MAX as usize];
    loop {
        match socket.recv_from(&mut datagram).await {
            Ok((length, client)) => {
                let text = plain_response(&datagram[..length], client, &names);
                if let Err(error) = socket.send_to(text.as_bytes(), client).await {
                    tracing::debug!(%error, dst.addr = %client, "cannot send a response");
                }
            }
            // An earlier response may have caused an ICMP error.
            Err(error) => tracing::debug!(%error, "cannot receive a datagram"),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    fn names() -> Arc<Names> {
        Arc::new(Names {
            name: "web1".to_string(),
            greeting: "v1 web1".to_string(),
        })
    }

    async fn start() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve_tcp(listener, names()));
        address
    }

    async fn exchange(stream: &mut TcpStream, request: &str) -> String {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = [0; 1024];
        let length = stream.read(&mut response).await.unwrap();
        String::from_utf8_lossy(&response[..length]).into_owned()
    }

    #[tokio::test]
    async fn http_returns_name_and_caller_on_one_connection() {
        let mut stream = TcpStream::connect(start().await).await.unwrap();
        let client_address = stream.local_addr().unwrap().to_string();
        for (path, status, body) in [
            ("/", "200", "\r\n\r\nv1 web1\n"),
            ("/hostname", "200", "\r\n\r\nweb1\n"),
            ("/clientip", "200", client_address.as_str()),
            ("/else", "404", "/clientip"),
        ] {
            let response = exchange(&mut stream, &format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")).await;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{path}: {response}"
            );
            assert!(response.contains(body), "{path}: {response}");
        }
    }

    #[tokio::test]
    async fn plain_words_are_answered_with_and_without_a_line_end() {
        let mut stream = TcpStream::connect(start().await).await.unwrap();
        let client_address = format!("{}\n", stream.local_addr().unwrap());

        assert_eq!(exchange(&mut stream, "hostname\n").await, "web1\n");
        assert_eq!(exchange(&mut stream, "clientip\r\n").await, client_address);
        assert_eq!(exchange(&mut stream, "hostname").await, "web1\n");

        stream.write_all(b"clie").await.unwrap();
        tokio::task::yield_now().await;
        assert_eq!(exchange(&mut stream, "ntip\n").await, client_address);
        assert_eq!(
            exchange(&mut stream, "what\n").await,
            "web1 answers hostname and clientip\n"
        );
    }

    #[tokio::test]
    async fn udp_returns_the_caller() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(serve_udp(socket, names()));

        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let client_address = format!("{}\n", client.local_addr().unwrap());
        for (word, expected) in [("hostname", "web1\n"), ("clientip\n", client_address.as_str())] {
            client.send_to(word.as_bytes(), address).await.unwrap();
            let mut response = [0; 100];
            let length = client.recv(&mut response).await.unwrap();
            assert_eq!(std::str::from_utf8(&response[..length]), Ok(expected));
        }
    }
}
