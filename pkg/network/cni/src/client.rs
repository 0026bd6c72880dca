//! A client of the daemon, with one connection for each request.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::protocol::{AddResult, CniError, Command, Context as _, Invocation, PodRef, Version, code};

/// The request timeout. A daemon that takes longer has lost the request.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The daemon's response: a result, which may be null, or an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Answer {
    Result(Value),
    Error(CniError),
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot connect to the svcnet agent at {path}: {source}. Is it running on this node?")]
    Away { path: PathBuf, source: io::Error },
    #[error("lost the connection to the svcnet agent at {path}: {source}")]
    Broken { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Refused(#[from] CniError),
}

impl Error {
    /// Converts the error into a CNI error for the runtime.
    pub fn into_cni(self) -> CniError {
        match self {
            Self::Refused(error) => error,
            unavailable => {
                CniError::new(code::RETRY, "the svcnet agent is not available").because(unavailable)
            }
        }
    }
}

#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    /// A client of the daemon at this socket: [`crate::socket_path`].
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
        }
    }

    pub fn call(&self, invocation: &Invocation) -> Result<Value, Error> {
        let stream = UnixStream::connect(&self.socket).map_err(|source| Error::Away {
            path: self.socket.clone(),
            source,
        })?;
        let response = exchange(stream, invocation).map_err(|source| Error::Broken {
            path: self.socket.clone(),
            source,
        })?;

        match response {
            Answer::Result(value) => Ok(value),
            Answer::Error(error) => Err(error.into()),
        }
    }

    /// Attaches a container through its interface `eth0`, like CNI ADD.
    pub fn add(&self, container: &str, netns: &Path, pod: Option<&PodRef>) -> Result<AddResult, Error> {
        let response = self.call(&invocation(Command::Add, container, netns, pod))?;
        let result = serde_json::from_value(response)
            .context(code::DECODE, "failed to decode the svcnet agent's response")?;
        Ok(result)
    }

    /// Detaches a container, if it is attached.
    pub fn del(&self, container: &str, netns: &Path, pod: Option<&PodRef>) -> Result<(), Error> {
        self.call(&invocation(Command::Del, container, netns, pod))
            .map(drop)
    }
}

fn exchange(mut stream: UnixStream, invocation: &Invocation) -> io::Result<Answer> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = serde_json::to_vec(invocation)?;
    stream.write_all(&request)?;
    stream.shutdown(Shutdown::Write)?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(serde_json::from_slice(&response)?)
}

fn invocation(command: Command, container: &str, netns: &Path, pod: Option<&PodRef>) -> Invocation {
    let mut args = String::new();
    if let Some(PodRef { namespace, name, uid }) = pod {
        args = format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}");
        if let Some(uid) = uid {
            args += &format!(";K8S_POD_UID={uid}");
        }
    }

    Invocation {
        command,
        container_id: container.to_string(),
        netns: netns.display().to_string(),
        ifname: "eth0".to_string(),
        args,
        config: json!({
            "cniVersion": Version::V1_1_0.as_str(),
            "name": "svcnet-programs",
            "type": crate::conflist::PLUGIN,
        }),
    }
}
