//! Finds the user who owns the other end of a TCP connection, if that is on this host.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

/// `TCP_ESTABLISHED`. The kernel reports closed sockets as owned by root.
const ESTABLISHED: &str = "01";

/// The user ID of the socket at `from` that is connected to `to`.
pub(crate) fn user(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // An IPv6 socket can carry an IPv4 connection.
    user_in_table("tcp", from, to, |ip| ip.to_canonical())
        .or_else(|| user_in_table("tcp6", from, to, to_ipv6_mapped))
}

/// Searches one of the kernel's socket tables. `convert` maps an address to the family of that table.
fn user_in_table(
    table: &str,
    from: SocketAddr,
    to: SocketAddr,
    convert: fn(IpAddr) -> IpAddr,
) -> Option<u32> {
    let from = format_address(convert(from.ip()), from.port());
    let to = format_address(convert(to.ip()), to.port());

    let file = File::open(format!("/proc/thread-self/net/{table}")).ok()?;
    BufReader::new(file)
        .lines()
        .map_while(Result::ok)
        .find_map(|line| owner(&line, &from, &to))
}

fn to_ipv6_mapped(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().into(),
        IpAddr::V6(_) => ip,
    }
}

fn owner(line: &str, from: &str, to: &str) -> Option<u32> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    match words[..] {
        [_, local, remote, ESTABLISHED, _, _, _, user, _, inode, ..]
            if local == from && remote == to && inode != "0" =>
        {
            user.parse().ok()
        }
        _ => None,
    }
}

/// Formats an address as in `/proc/net/tcp`: `0100007F:0035`, with words in host byte order.
fn format_address(ip: IpAddr, port: u16) -> String {
    let octets = match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };

    let mut hex = String::new();
    for word in octets.as_chunks::<4>().0 {
        _ = write!(hex, "{:08X}", u32::from_ne_bytes(*word));
    }

    format!("{hex}:{port:04X}")
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_an_open_socket_has_a_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let client = TcpStream::connect(to).unwrap();
        let (_accepted, from) = listener.accept().unwrap();
        assert_eq!(user(from, to), Some(nix::unistd::geteuid().as_raw()));
        assert_eq!(user("192.0.2.1:40000".parse().unwrap(), to), None);

        drop(client);
        assert_eq!(user(from, to), None);
    }
}
