//! tun devices: links whose packets a program reads and writes (Documentation/networking/tuntap.rst).

use std::fs::{File, OpenOptions};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;

/// The device file, which a container may lack.
pub const PATH: &str = "/dev/net/tun";

/// Creates a link, initially down, that exists as long as the file is open. Each read or write is one IP
/// packet preceded by a `struct virtio_net_hdr`: the kernel offloads checksums and TCP segmentation to the
/// program, as to a network card.
pub fn create(name: &str) -> io::Result<File> {
    if name.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let file = OpenOptions::new().read(true).write(true).open(PATH)?;
    // SAFETY: the struct contains only integers and pointers, for which all-zero is valid.
    let mut request: libc::ifreq = unsafe { MaybeUninit::zeroed().assume_init() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }

    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // SAFETY: the kernel reads and writes one `ifreq`, which outlives the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }

    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6);
    // SAFETY: this request takes a number, not a pointer.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) } < 0 {
        return Err(io::Error::last_os_error());
    }

    Ok(file)
}
