//! The disks that the host expects, from fstab(5).

use std::fs;
use std::io;
use std::path::Path;

use crate::disk::Disk;
use crate::mountinfo::{self, Mount, unescape};
use crate::{if_found, resolve};

/// Returns the disk that `/etc/fstab` mounts at or above `dir` at boot, if it is not mounted now. This
/// protects a directory of which there is no record yet.
pub fn unmounted_disk(dir: &Path) -> io::Result<Option<Disk>> {
    let Some(table) = if_found(fs::read("/etc/fstab"))? else {
        return Ok(None);
    };
    Ok(find_unmounted(&resolve(dir)?, &table, &mountinfo::read()?))
}

fn find_unmounted(dir: &Path, table: &[u8], mounts: &[Mount]) -> Option<Disk> {
    // Mount points are compared as written: resolving that of an unrelated network share could hang.
    table
        .split(|byte| *byte == b'\n')
        .filter_map(parse_line)
        .filter(|disk| !disk.is_root() && dir.starts_with(&disk.mount_point))
        .find(|disk| !disk.is_among(mounts))
}

/// Parses `UUID=1234 /mnt/disk ext4 defaults,nofail 0 2`.
fn parse_line(line: &[u8]) -> Option<Disk> {
    let mut fields = line
        .split(u8::is_ascii_whitespace)
        .filter(|field| !field.is_empty());
    let source = fields.next().filter(|source| !source.starts_with(b"#"))?;
    let mount_point = unescape(fields.next()?);
    let mut options = fields.nth(1).unwrap_or_default().split(|byte| *byte == b',');
    if !mount_point.is_absolute() || options.any(|option| option == b"noauto") {
        return None;
    }

    Some(Disk {
        source: unescape(source).display().to_string(),
        mount_point,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_should_be_mounted_is_reported() {
        let table = b"# /dev/old /mnt/old ext4 defaults\n\
            /dev/root / ext4 defaults 0 1\n\
            /swapfile none swap sw\n\n\
            UUID=1\t/mnt/my\\040ssd/  ext4 defaults,nofail 0 2\r\n\
            /dev/sdc1 /mnt/manual ext4 rw,noauto\n\
            nas:/share /mnt/nas nfs x-systemd.automount\n\
            /dev/sdd1 /srv ext4\n";
        let mounts = mountinfo::parse(
            b"2 1 8:49 / /srv rw - ext4 /dev/sdd1 rw\n3 1 0:40 / /mnt/nas rw - autofs systemd-1 rw\n",
        );
        let source = |dir| find_unmounted(Path::new(dir), table, &mounts).map(|disk| disk.source);

        assert_eq!(source("/mnt/my ssd/svcnet").as_deref(), Some("UUID=1"));
        assert_eq!(source("/mnt/nas").as_deref(), Some("nas:/share"));
        for dir in [
            "/mnt/old/a",
            "/var/lib",
            "/mnt/manual/a",
            "/srv/a",
            "/mnt/my ssd2",
        ] {
            assert_eq!(source(dir), None, "{dir}");
        }
    }
}
