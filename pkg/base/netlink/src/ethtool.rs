//! Checksum offload of links. Constants are from `include/uapi/linux/ethtool.h`.

use std::io;
use std::mem;
use std::os::fd::AsRawFd;

use socket2::{Domain, Socket, Type};

/// `SIOCETHTOOL`
const SIOCETHTOOL: libc::c_ulong = 0x8946;
/// `ETHTOOL_GTXCSUM`
const GET_TX_CHECKSUM: u32 = 0x16;
/// `ETHTOOL_STXCSUM`
const SET_TX_CHECKSUM: u32 = 0x17;

/// `struct ethtool_value`
#[repr(C)]
struct Value {
    command: u32,
    data: u32,
}

/// A socket for the links of one network namespace.
#[derive(Debug)]
pub struct Ethtool(Socket);

impl Ethtool {
    /// Opens a socket in the namespace of the calling thread.
    pub fn open() -> io::Result<Self> {
        Socket::new(Domain::UNIX, Type::DGRAM, None).map(Self)
    }

    /// Whether the link computes the checksums of outgoing packets (`tx-checksumming`).
    pub fn tx_checksum(&self, link: &str) -> io::Result<bool> {
        self.transact(link, GET_TX_CHECKSUM, 0).map(|on| on != 0)
    }

    /// As `ethtool -K LINK tx on|off`. Without checksum offload the link does no segmentation offload either.
    pub fn set_tx_checksum(&self, link: &str, on: bool) -> io::Result<()> {
        self.transact(link, SET_TX_CHECKSUM, on.into()).map(drop)
    }

    fn transact(&self, link: &str, command: u32, data: u32) -> io::Result<u32> {
        let mut value = Value { command, data };

        // SAFETY: the struct contains only bytes, integers and pointers, for which all-zero is valid.
        let mut request: libc::ifreq = unsafe { mem::zeroed() };
        // The name needs a terminating NUL.
        if link.len() >= request.ifr_name.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        for (to, from) in request.ifr_name.iter_mut().zip(link.bytes()) {
            // `c_char` is signed on some architectures.
            *to = libc::c_char::from_ne_bytes([from]);
        }
        request.ifr_ifru.ifru_data = (&raw mut value).cast();

        // SAFETY: the link's name is NUL-terminated, and the pointed-to value outlives the call; for these
        // two commands the kernel accesses only that value.
        let result = unsafe { libc::ioctl(self.0.as_raw_fd(), SIOCETHTOOL, &raw mut request) };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }

        Ok(value.data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rtnl;
    use crate::link::Vxlan;
    use crate::netns::OwnedNetNs;

    #[test]
    fn checksums_are_switched_off_and_on() {
        let netns = OwnedNetNs::unique("svcnet-eth").unwrap();
        let vxlan = Vxlan {
            vni: 1,
            port: 8472,
            local: None,
            device: None,
            learning: false,
        };
        Rtnl::open_in(&netns)
            .unwrap()
            .add_vxlan("vx", &vxlan, None, 1450)
            .unwrap();

        let ethtool = netns.run(Ethtool::open).unwrap().unwrap();
        assert!(ethtool.tx_checksum("vx").unwrap());

        ethtool.set_tx_checksum("vx", false).unwrap();
        assert!(!ethtool.tx_checksum("vx").unwrap());

        ethtool.set_tx_checksum("vx", true).unwrap();
        assert!(ethtool.tx_checksum("vx").unwrap());

        let error = ethtool.tx_checksum("nosuch").unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
    }
}
