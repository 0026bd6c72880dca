//! Non-blocking calls to one WireGuard device.
//!
//! A userspace device is a process, which may be stopped or starved. Each call to it runs on a blocking
//! thread. Once a call has timed out, later ones fail fast, so that the overlay keeps reading its watches,
//! which other roles share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use svcnet_netlink::Rtnl;
use svcnet_netlink::rt::Shared;
use svcnet_netlink::wireguard::{Change, Device};
use svcnet_wireguard::{Devices, Handle, Implementation};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// The call timeout. It is shorter than the control socket's, so that a stopped process is recognized as
/// such.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout after a call has timed out, until one completes.
const STALLED_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
#[error("the process of {device} (svcnet wireguard-device) does not respond: resume or kill it")]
struct Unresponsive {
    device: &'static str,
}

pub(super) struct Control {
    name: &'static str,
    /// Locked by the call in progress, which continues after its timeout.
    devices: Arc<Mutex<Devices>>,
    is_stalled: bool,
}

impl Control {
    pub(super) fn new(run_dir: &Path, name: &'static str) -> Self {
        Self {
            name,
            devices: Arc::new(Mutex::new(Devices::new(run_dir))),
            is_stalled: false,
        }
    }

    /// See [`Devices::ensure`].
    pub(super) async fn ensure(&mut self, rt: &Rtnl<Shared>, port: u16, mtu: u32) -> anyhow::Result<Handle> {
        let mut rt = rt.clone();
        let name = self.name;
        let runtime = tokio::runtime::Handle::current();
        self.call(move |devices| runtime.block_on(devices.ensure(&mut rt, name, port, mtu)))
            .await
    }

    pub(super) async fn read(&mut self, device: Handle) -> anyhow::Result<Device> {
        self.call_device(device, move |devices| devices.read(device))
            .await
    }

    pub(super) async fn change(&mut self, device: Handle, changes: Vec<Change>) -> anyhow::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.call_device(device, move |devices| devices.change(device, &changes))
            .await
    }

    /// Kernel devices respond immediately, so they need no thread.
    async fn call_device<T: Send + 'static>(
        &mut self,
        device: Handle,
        work: impl FnOnce(&mut Devices) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        if device.implementation == Implementation::Kernel
            && let Ok(mut devices) = self.devices.try_lock()
        {
            return work(&mut devices);
        }

        self.call(work).await
    }

    async fn call<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Devices) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let Ok(mut devices) = Arc::clone(&self.devices).try_lock_owned() else {
            return Err(self.unresponsive());
        };

        let limit = if self.is_stalled { STALLED_TIMEOUT } else { TIMEOUT };
        let finished = timeout(
            limit,
            svcnet_runtime::task::spawn_blocking(move || work(&mut devices)),
        )
        .await;
        self.is_stalled = finished.is_err();
        finished.map_err(|_| self.unresponsive())??
    }

    fn unresponsive(&self) -> anyhow::Error {
        Unresponsive { device: self.name }.into()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use futures::FutureExt as _;

    use super::*;

    /// The kernel accepts connections for a stopped process, like for a listener that is never polled.
    #[tokio::test]
    async fn a_stopped_process_blocks_neither_the_thread_nor_later_calls() {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(svcnet_wireguard::control_socket(dir.path(), "wg")).unwrap();
        let mut control = Control::new(dir.path(), "wg");

        control.is_stalled = true;
        let device = Handle {
            name: "wg",
            index: 1,
            implementation: Implementation::Userspace,
        };

        let mut first = Box::pin(control.read(device));
        assert!((&mut first).now_or_never().is_none(), "the call has blocked");
        assert!(first.await.unwrap_err().to_string().contains("does not respond"));

        let second = control.read(device).now_or_never().unwrap();
        assert!(second.unwrap_err().is::<Unresponsive>());

        // The process is killed: the next error is a different one.
        drop(listener);
        drop(control.devices.lock().await);
        let error = loop {
            let error = control.read(device).await.unwrap_err();
            if !error.is::<Unresponsive>() {
                break error;
            }
            drop(control.devices.lock().await);
        };
        assert!(!control.is_stalled, "{error}");
    }
}
