//! Serves UDP from an async task. A thread that may block uses [`Batch`] directly instead.

use std::net::UdpSocket;
use std::os::fd::AsFd as _;
use std::time::Duration;

use svcnet_netlink::descriptors;
use svcnet_netlink::udp::Batch;
use tokio_util::sync::CancellationToken;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Receives datagrams of up to `length_max` bytes until shutdown. `respond` sends the replies to each batch.
///
/// The socket keeps its blocking mode, which the next process shares.
pub async fn serve(
    socket: &UdpSocket,
    length_max: usize,
    shutdown: &CancellationToken,
    mut respond: impl FnMut(&mut Batch),
) {
    let socket = loop {
        let copy = socket.as_fd().try_clone_to_owned();
        match copy.and_then(descriptors::register_for_reading) {
            Ok(registered) => break registered,
            Err(_) if shutdown.is_cancelled() => return,
            // Most likely out of file descriptors.
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };

    let mut batch = Batch::new(length_max);
    while let Some(Ok(mut ready)) = shutdown.run_until_cancelled(socket.readable()).await {
        match ready.try_io(|socket| batch.try_receive(socket.as_fd())) {
            Ok(Ok(_)) => respond(&mut batch),
            // The host may be out of memory for a moment.
            Ok(Err(_)) => tokio::time::sleep(RETRY_DELAY).await,
            Err(_would_block) => {}
        }
        tokio::task::yield_now().await;
    }
}
