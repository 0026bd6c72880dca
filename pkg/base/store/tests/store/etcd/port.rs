//! Ports for servers that a test starts.

use std::io::Result;
use std::net::{TcpListener, TcpStream};

/// A TCP port on loopback that the kernel gives to no other program for a minute, because a connection to it
/// has just been closed. A server can still bind to it explicitly.
pub(crate) fn reserve() -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let client = TcpStream::connect(address)?;
    let (server, _) = listener.accept()?;
    // The end that closes first keeps the port.
    drop(server);
    drop(client);
    Ok(address.port())
}
