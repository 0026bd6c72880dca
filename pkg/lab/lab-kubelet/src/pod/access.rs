//! Implements exec, attach, logs and port-forward for the pods on this node.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use serde_json::{Value, json};
use svcnet_netlink::netns::NetNs;
use svcnet_sync::RwLock;
use tokio::net::TcpStream;

use super::entry::PodEntry;
use crate::container::{AccessError, Container, ContainerRef, Io, LogOptions, PodAccess, Session};
use crate::server::logs;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The pods on this node, by uid.
#[derive(Default)]
pub struct Pods {
    entries: RwLock<HashMap<String, Arc<PodEntry>>>,
}

impl Pods {
    pub(crate) fn insert(&self, uid: String, entry: Arc<PodEntry>) {
        let mut pods = self.entries.write();
        pods.insert(uid, entry);
    }

    pub(crate) fn remove(&self, uid: &str) {
        let mut pods = self.entries.write();
        pods.remove(uid);
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<PodEntry>> {
        let pods = self.entries.read();
        pods.get(uid).cloned()
    }

    fn all(&self) -> Vec<Arc<PodEntry>> {
        let pods = self.entries.read();
        pods.values().cloned().collect()
    }

    /// Finds a pod. If several have the same name, prefers one that is not being deleted.
    fn find(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<PodEntry>, AccessError> {
        let mut matching: Vec<_> = self
            .all()
            .into_iter()
            .filter(|entry| {
                let view = entry.latest().view;
                let is_named = view.key.namespace == namespace && view.key.name == name;
                is_named && uid.is_none_or(|uid| view.uid == uid)
            })
            .collect();
        matching.sort_by_key(|entry| entry.latest().view.deletion.is_some());

        matching.into_iter().next().ok_or_else(|| {
            AccessError::NotFound(format!("pod \"{name}_{namespace}\" does not exist on this node"))
        })
    }

    fn running(&self, target: &ContainerRef) -> Result<Arc<dyn Container>, AccessError> {
        let entry = self.find(&target.namespace, &target.pod, target.uid.as_deref())?;
        let name = &target.container;
        entry
            .container(name)
            .ok_or_else(|| match entry.latest().view.spec.container(name) {
                Some(_) => {
                    AccessError::BadRequest(format!("container {name} of pod {} is not running", target.pod))
                }
                None => AccessError::NotFound(format!("pod {} has no container {name}", target.pod)),
            })
    }
}

#[async_trait]
impl PodAccess for Pods {
    async fn exec(&self, target: &ContainerRef, command: &[String], io: Io) -> Result<Session, AccessError> {
        Ok(self.running(target)?.exec(command, io).await?)
    }

    async fn attach(&self, target: &ContainerRef, io: Io) -> Result<Session, AccessError> {
        Ok(self.running(target)?.attach(io).await?)
    }

    async fn logs(
        &self,
        target: &ContainerRef,
        options: &LogOptions,
    ) -> Result<Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>, AccessError> {
        let entry = self.find(&target.namespace, &target.pod, target.uid.as_deref())?;
        let pod = &target.pod;
        let name = &target.container;
        if entry.latest().view.spec.container(name).is_none() {
            let message = format!("container {name} is not valid for pod {pod}");
            return Err(AccessError::BadRequest(message));
        }

        let attempts = entry.files.attempts(name);
        // The latest run comes first.
        let index = if options.previous { 1 } else { 0 };
        let attempt = attempts.get(index).ok_or_else(|| {
            AccessError::BadRequest(if options.previous {
                format!("previous terminated container \"{name}\" in pod \"{pod}\" not found")
            } else {
                format!("container \"{name}\" in pod \"{pod}\" is waiting to start: ContainerCreating")
            })
        })?;

        let container = if options.previous {
            None
        } else {
            entry.container(name)
        };
        let exited = Box::pin(async move {
            if let Some(container) = container {
                container.wait().await;
            }
        });

        Ok(logs::read(
            entry.files.log(name, *attempt),
            options.clone(),
            exited,
        ))
    }

    async fn connect(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, AccessError> {
        let entry = self.find(namespace, pod, None)?;
        let netns = entry.netns.clone();
        let stream = svcnet_runtime::task::spawn_blocking(move || connect(netns.as_deref(), port))
            .await
            .context("connect")?
            .with_context(|| format!("connect to port {port} of pod {pod}"))?;

        Ok(TcpStream::from_std(stream).context("use the connection")?)
    }

    fn pods(&self) -> Vec<Value> {
        self.all()
            .into_iter()
            .map(|entry| json!(*entry.latest().object))
            .collect()
    }

    fn containers(&self) -> Vec<(ContainerRef, Arc<dyn Container>)> {
        let mut containers = Vec::new();
        for entry in self.all() {
            let view = entry.latest().view;
            for (name, container) in entry.containers() {
                let target = ContainerRef {
                    namespace: view.key.namespace.clone(),
                    pod: view.key.name.clone(),
                    uid: Some(view.uid.clone()),
                    container: name,
                };
                containers.push((target, container));
            }
        }

        containers
    }
}

/// Connects in the pod's network namespace, or on the host's network if it has none.
fn connect(netns: Option<&str>, port: u16) -> anyhow::Result<std::net::TcpStream> {
    let connected = match netns {
        Some(netns) => NetNs::open(netns)?.run(|| connect_locally(port))?,
        None => connect_locally(port),
    };
    Ok(connected?)
}

/// Tries IPv4 and then IPv6, because programs may listen on only one of them.
fn connect_locally(port: u16) -> io::Result<std::net::TcpStream> {
    let v4 = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let v6 = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
    let stream = match std::net::TcpStream::connect_timeout(&v4, CONNECT_TIMEOUT) {
        Ok(stream) => stream,
        Err(error) => std::net::TcpStream::connect_timeout(&v6, CONNECT_TIMEOUT).map_err(|_| error)?,
    };

    stream.set_nonblocking(true)?;
    Ok(stream)
}
