//! An HTTP server whose responses are given byte by byte, and a mirror on it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tar::EntryType;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time;

use super::{archive, program};
use crate::checksum::Checksum;
use crate::upstream::{Layout, Location};
use crate::{Architecture, Component, Sources};

#[derive(Clone)]
pub(super) enum Reply {
    /// Sends these bytes, and closes the connection.
    Close(Vec<u8>),
    /// Sends these bytes, and advances tokio's clock until the client times out.
    Hang(Vec<u8>),
}

#[derive(Default)]
struct Resource {
    /// The last reply is repeated.
    replies: Vec<Reply>,
    requests: Vec<String>,
}

impl Resource {
    fn respond(&mut self, request: &str) -> Option<Reply> {
        self.requests.push(request.to_string());
        if self.replies.len() > 1 {
            return Some(self.replies.remove(0));
        }
        self.replies.first().cloned()
    }
}

pub(super) struct Mock {
    pub(super) url: String,
    replies: Arc<Mutex<HashMap<String, Resource>>>,
}

pub(super) fn head(status: u16, length: usize) -> Vec<u8> {
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n").into_bytes()
}

pub(super) fn ok(body: &[u8]) -> Reply {
    Reply::Close([&head(200, body.len()), body].concat())
}

pub(super) fn redirect(location: &str) -> Reply {
    Reply::Close(
        format!("HTTP/1.1 302 Found\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n").into_bytes(),
    )
}

pub(super) async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else { break };
        head.push(byte);
    }
    String::from_utf8(head).unwrap()
}

impl Mock {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let replies: Arc<Mutex<HashMap<String, Resource>>> = Arc::default();

        let shared = replies.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let request = read_head(&mut stream).await;
                let path = request.split(' ').nth(1).unwrap_or_default();
                let reply = shared
                    .lock()
                    .unwrap()
                    .entry(path.to_string())
                    .or_default()
                    .respond(&request);

                match reply.unwrap_or(Reply::Close(head(404, 0))) {
                    Reply::Close(bytes) => _ = stream.write_all(&bytes).await,
                    Reply::Hang(bytes) => {
                        _ = stream.write_all(&bytes).await;
                        while time::timeout(Duration::from_millis(10), stream.read_u8())
                            .await
                            .is_err()
                        {
                            time::pause();
                            time::advance(Duration::from_secs(10)).await;
                            time::resume();
                        }
                    }
                }
            }
        });

        Self { url, replies }
    }

    /// A mirror whose programs, except etcd, report this version.
    pub(super) async fn mirror(version: &str) -> Self {
        let mirror = Self::start().await;
        for component in [Component::Kubelet, Component::Runc, Component::Kubectl] {
            mirror.publish(component, &program(component.name(), version));
        }

        let content = program("containerd", version);
        let containerd = archive(&[
            ("bin/", EntryType::Directory, b""),
            ("bin/containerd-stress", EntryType::Regular, &content),
            ("bin/containerd", EntryType::Regular, &content),
            ("bin/containerd-shim-runc-v2", EntryType::Regular, &content),
            ("./bin/ctr", EntryType::Regular, &content),
        ]);
        mirror.publish(Component::Containerd, &containerd);

        let layout = Layout::new(Architecture::host().unwrap(), None).unwrap();
        let folder = layout.etcd_folder();
        let content = program("etcd", Component::Etcd.pinned_version());
        let etcd = archive(&[
            (&format!("{folder}/etcdctl"), EntryType::Regular, b""),
            (&format!("{folder}/etcd"), EntryType::Regular, &content),
        ]);
        mirror.publish(Component::Etcd, &etcd);
        mirror
    }

    pub(super) fn set(&self, url: &str, reply: Reply) {
        let path = url.trim_start_matches(&self.url).to_string();
        self.replies.lock().unwrap().entry(path).or_default().replies = vec![reply];
    }

    /// Sends each of these replies once, before the one that is set.
    pub(super) fn prepend(&self, url: &str, replies: Vec<Reply>) {
        let path = url.trim_start_matches(&self.url).to_string();
        self.replies
            .lock()
            .unwrap()
            .entry(path)
            .or_default()
            .replies
            .splice(..0, replies);
    }

    pub(super) fn requests(&self, url: &str) -> Vec<String> {
        self.replies.lock().unwrap()[url.trim_start_matches(&self.url)]
            .requests
            .clone()
    }

    /// The URLs of a component's file and of its checksum.
    pub(super) fn locate(&self, component: Component) -> Location {
        let layout = Layout::new(Architecture::host().unwrap(), Some(&self.url)).unwrap();
        layout.locate(component)
    }

    /// Serves a release file with a matching checksum.
    pub(super) fn publish(&self, component: Component, content: &[u8]) {
        let Location {
            url, checksum_url, ..
        } = self.locate(component);
        let name = url.rsplit('/').next().unwrap();
        self.set(
            &checksum_url,
            ok(format!("{}  {name}\n", Checksum::of(content)).as_bytes()),
        );
        self.set(&url, ok(content));
    }

    pub(super) fn sources(&self) -> Sources {
        Sources::default().with_mirror(format!("{}/", self.url))
    }
}
