//! Health probes of the kubelet and the container runtime. They block, and may run on any thread.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use svcnet_cni::cri::{Error, Runtime};

use crate::{Files, ROOT_DIR, kubelet_check};

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Probe {
    Healthy,
    /// Nothing listens: the program has exited, or is starting.
    Refused,
    /// The program listens, but does not respond.
    TimedOut,
    /// The program responds with this error.
    Unhealthy(String),
    /// The probe is impossible, for this reason.
    Unknown(String),
}

pub(crate) fn kubelet(files: &Files, timeout: Duration) -> Probe {
    let Some(configuration) = files.configuration() else {
        return Probe::Unknown("the kubelet's configuration cannot be read".to_string());
    };
    match kubelet_check::health_address(&configuration) {
        Some(address) => healthz(address, timeout).unwrap_or_else(|error| failure(&error)),
        None => Probe::Unknown("healthzPort is 0".to_string()),
    }
}

/// A kubelet reports its health before it starts its container manager, which still rejects some settings.
/// The last step of that start opens this socket.
pub(crate) fn has_kubelet_started() -> bool {
    UnixStream::connect(Path::new(ROOT_DIR).join("device-plugins/kubelet.sock")).is_ok()
}

pub(crate) fn runtime(socket: &Path, timeout: Duration) -> Probe {
    let runtime = Runtime::new(socket);
    let call = async move {
        match tokio::time::timeout(timeout, runtime.call("RuntimeService/Version", &())).await {
            Ok(Ok(())) => Probe::Healthy,
            Err(_) | Ok(Err(Error::TimedOut(_))) => Probe::TimedOut,
            Ok(Err(Error::Connect { source, .. })) => failure(&source),
            Ok(Err(error)) => Probe::Unhealthy(error.to_string()),
        }
    };

    block_on(call).unwrap_or_else(|error| Probe::Unknown(error.to_string()))
}

/// Uses a new thread, because the caller's may already run an executor.
pub(crate) fn block_on<T: Send + 'static>(call: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
    let thread = std::thread::Builder::new().spawn(move || {
        let executor = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(executor.block_on(call))
    })?;
    thread
        .join()
        .map_err(|_| io::Error::other("the probe panicked"))?
}

fn healthz(address: SocketAddr, timeout: Duration) -> io::Result<Probe> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;

    let mut status_line = [0; "HTTP/1.0 200".len()];
    stream.read_exact(&mut status_line)?;
    if status_line.ends_with(b" 200") {
        return Ok(Probe::Healthy);
    }
    Ok(Probe::Unhealthy(format!(
        "{address} responds with {}",
        status_line.escape_ascii()
    )))
}

fn failure(error: &io::Error) -> Probe {
    match error.kind() {
        ErrorKind::ConnectionRefused
        | ErrorKind::ConnectionReset
        | ErrorKind::NotFound
        | ErrorKind::UnexpectedEof => Probe::Refused,
        ErrorKind::TimedOut | ErrorKind::WouldBlock => Probe::TimedOut,
        _ => Probe::Unknown(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::net::UnixListener;

    use serde_json::json;

    use super::*;

    const SHORT: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn a_hung_program_differs_from_an_absent_one() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("cri.sock");
        assert_eq!(runtime(&socket, Duration::from_secs(60)), Probe::Refused);
        let _runtime = UnixListener::bind(&socket).unwrap();
        assert_eq!(runtime(&socket, SHORT), Probe::TimedOut);

        let files = Files::below(dir.path());
        assert!(matches!(kubelet(&files, SHORT), Probe::Unknown(_)));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let configuration = json!({"healthzPort": listener.local_addr().unwrap().port()});
        files.write(&configuration, &json!({}), b"").unwrap();
        assert_eq!(kubelet(&files, SHORT), Probe::TimedOut);
    }
}
