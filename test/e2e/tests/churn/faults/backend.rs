//! The server in each pod. It uses one port for HTTP and UDP, and answers requests with the name of its node.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use svcnet_netlink::netns::NetNs;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Runtime;

use super::topology::Name;

pub(crate) const PORT: u16 = 8080;
/// The response to `/stream` has this many bytes, one for each interval. It ends well within the ingress's
/// drain timeout.
pub(crate) const STREAM_BYTES: usize = 120;
const STREAM_INTERVAL: Duration = Duration::from_millis(500);

/// Serves in a pod until the runtime is dropped.
pub(crate) fn start(runtime: &Runtime, pod: &str, node: Name) {
    let bind = || {
        let _runtime = runtime.enter();
        let address = (Ipv4Addr::UNSPECIFIED, PORT);
        let tcp = std::net::TcpListener::bind(address)?;
        let udp = std::net::UdpSocket::bind(address)?;
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        io::Result::Ok((TcpListener::from_std(tcp)?, UdpSocket::from_std(udp)?))
    };
    let (tcp, udp) = NetNs::open(pod).unwrap().run(bind).unwrap().unwrap();

    // Errors are ignored: the clients report their own.
    runtime.spawn(async move {
        loop {
            if let Ok((stream, _)) = tcp.accept().await {
                tokio::spawn(serve(stream, node));
            }
        }
    });
    runtime.spawn(async move {
        loop {
            if let Ok((_, client)) = udp.recv_from(&mut [0; 16]).await {
                _ = udp.send_to(node.as_bytes(), client).await;
            }
        }
    });
}

async fn serve(stream: TcpStream, node: Name) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }

        match head.split(' ').nth(1) {
            Some("/echo") => {
                let head =
                    "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
                stream.write_all(head.as_bytes()).await?;

                let (mut reader, mut writer) = tokio::io::split(stream);
                return tokio::io::copy(&mut reader, &mut writer).await.map(drop);
            }
            Some("/stream") => {
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                    .await?;

                for _ in 0..STREAM_BYTES {
                    stream.write_all(b"1\r\n.\r\n").await?;
                    tokio::time::sleep(STREAM_INTERVAL).await;
                }
                stream.write_all(b"0\r\n\r\n").await?;
            }
            _ => {
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{node}", node.len());
                stream.write_all(response.as_bytes()).await?;
            }
        }
    }
}
