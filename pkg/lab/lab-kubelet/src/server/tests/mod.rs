//! The protocols with real bytes and with real kubectls. Processes of this host take the place of containers.

mod kubectl;
mod sessions;

use std::path::Path;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Mutex;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::future::pending;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::mpsc;

use super::logs::{self, LogStream};
use crate::container::{AccessError, ContainerRef, Exit, Io, LogOptions, PodAccess, Session, TerminalSize};

/// Each container is this directory.
struct FakePods {
    dir: tempfile::TempDir,
    /// What [`PodAccess::attach`] connects to.
    main: Vec<String>,
    /// The sizes of terminals that clients have sent.
    sizes: Mutex<Option<mpsc::Receiver<TerminalSize>>>,
}

impl FakePods {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            main: ["sh", "-c", "echo main; exit 3"].map(str::to_string).into(),
            sizes: Mutex::default(),
        }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }
}

fn stdio(is_piped: bool) -> Stdio {
    if is_piped { Stdio::piped() } else { Stdio::null() }
}

#[async_trait]
impl PodAccess for FakePods {
    async fn exec(&self, target: &ContainerRef, command: &[String], io: Io) -> Result<Session, AccessError> {
        if target.container != "c" {
            return Err(AccessError::NotFound(format!(
                "there is no container {}",
                target.container
            )));
        }

        let (program, args) = command.split_first().unwrap();
        let child = Command::new(program)
            .args(args)
            .current_dir(self.path())
            .stdin(stdio(io.stdin))
            .stdout(stdio(io.stdout))
            .stderr(stdio(io.stderr))
            .kill_on_drop(true)
            .spawn();
        let mut child = child.map_err(|error| anyhow::anyhow!("exec: {program:?}: {error}"))?;

        let (resize, sizes) = mpsc::channel(4);
        *self.sizes.lock().unwrap() = Some(sizes);
        Ok(Session {
            stdin: child.stdin.take().map(|stream| Box::pin(stream) as Pin<Box<_>>),
            stdout: child.stdout.take().map(|stream| Box::pin(stream) as Pin<Box<_>>),
            stderr: child.stderr.take().map(|stream| Box::pin(stream) as Pin<Box<_>>),
            resize: Some(resize),
            exit: async move {
                let status = child.wait().await.unwrap();
                Exit {
                    code: status.code().unwrap_or(137),
                    out_of_memory: false,
                }
            }
            .boxed(),
        })
    }

    async fn attach(&self, target: &ContainerRef, io: Io) -> Result<Session, AccessError> {
        self.exec(target, &self.main, io).await
    }

    async fn logs(&self, _: &ContainerRef, options: &LogOptions) -> Result<LogStream, AccessError> {
        let name = if options.previous { "0.log" } else { "1.log" };
        Ok(logs::read(
            self.path().join(name),
            options.clone(),
            pending().boxed(),
        ))
    }

    async fn connect(&self, _: &str, _: &str, port: u16) -> Result<TcpStream, AccessError> {
        let connected = TcpStream::connect(("127.0.0.1", port)).await;
        Ok(connected.map_err(anyhow::Error::from)?)
    }

    fn pods(&self) -> Vec<Value> {
        vec![json!({"metadata": {"name": "web"}})]
    }
}
