//! Detects network and cluster file systems, on which a token file must not be stored.
//!
//! Processes that use one file share a memory-mapped WAL index (`-shm`), so they must run under one kernel. On a
//! network file system two hosts could write at once without seeing each other's index, and would corrupt the file.
//! Only the file system type is considered, because a second host may mount it later. To add a file system, add a row.

use std::fs;
use std::path::Path;

/// File systems that several hosts can mount: the `statfs` magic number (linux/magic.h) and the name.
const NETWORK_FILE_SYSTEMS: &[(u32, &str)] = &[
    (0x0000_6969, "NFS"),
    (0x0000_517b, "SMB"),
    (0xff53_4d42, "SMB"),
    (0xfe53_4d42, "SMB"),
    (0x0102_1997, "9P"),
    (0x00c3_6400, "Ceph"),
    (0x5346_414f, "AFS"),
    (0x6b41_4653, "AFS"),
    (0x7375_7245, "Coda"),
    (0x0000_564c, "NCP"),
    (0x0bd0_0bd0, "Lustre"),
    (0x4750_4653, "GPFS"),
    (0x1983_0326, "BeeGFS"),
    (0x2003_0528, "OrangeFS"),
    (0xaad7_aaea, "PanFS"),
    (0x7461_636f, "OCFS2"),
    (0x0116_1970, "GFS2"),
    (0x6163_6673, "ACFS"),
    (0xa501_fcf5, "VxFS"),
    (0xbeef_dead, "StorNext"),
    (0x0131_11a8, "IBRIX"),
    (0x786f_4256, "a VirtualBox folder"),
    (0xbacb_acbc, "a VMware folder"),
    (0x7c7c_6673, "a Parallels folder"),
];

/// All FUSE file systems share one magic number. The mount type distinguishes them, if the FUSE daemon sets a subtype.
const FUSE_MAGIC: u32 = 0x6573_5546;

/// FUSE file systems that store their files on local disks.
const LOCAL_FUSE_TYPES: &[&str] =
    &["fuseblk", "fuse.fuse-overlayfs", "fuse.gocryptfs", "fuse.encfs", "fuse.cryfs", "fuse.mergerfs"];

/// Returns the file system's name if several hosts may use it at once, or `None` if it is local. `magic` comes from
/// `statfs`, and `mount_type` from /proc/self/mountinfo.
fn network_file_system_name(magic: u32, mount_type: &str) -> Option<String> {
    if magic == FUSE_MAGIC {
        return (!LOCAL_FUSE_TYPES.contains(&mount_type)).then(|| match mount_type.strip_prefix("fuse.") {
            Some(program) => format!("FUSE ({program})"),
            None if mount_type == "virtiofs" => "virtiofs".to_owned(),
            None => "FUSE".to_owned(),
        });
    }
    NETWORK_FILE_SYSTEMS.iter().find(|(number, _)| *number == magic).map(|(_, name)| (*name).to_owned())
}

/// Returns the name of a directory's file system if several hosts may use it at once.
pub(crate) fn network_file_system_of(directory: &Path) -> Option<String> {
    // Magic numbers have 32 bits; some platforms sign-extend them.
    let magic = rustix::fs::statfs(directory).ok()?.f_type as u32;
    let device = rustix::fs::stat(directory).ok()?.st_dev;
    let mounts = if magic == FUSE_MAGIC { read_mountinfo() } else { String::new() };
    let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    network_file_system_name(magic, mount_type_of(&mounts, &number).unwrap_or_default())
}

fn read_mountinfo() -> String {
    fs::read("/proc/self/mountinfo")
        .map(|text| String::from_utf8_lossy(&text).into_owned())
        .unwrap_or_default()
}

/// Returns the file system type of the mount with this device number. In a `mountinfo` line, the device number is the
/// third field and the type is the first field after the dash (see proc(5)).
fn mount_type_of<'a>(mounts: &'a str, device: &str) -> Option<&'a str> {
    let line = mounts.lines().rfind(|line| line.split(' ').nth(2) == Some(device))?;
    line.split_once(" - ")?.1.split(' ').next()
}

/// Returns whether a file is bind-mounted separately from its directory, as with `docker run -v …/token.db:…/token.db`.
pub(crate) fn is_mounted_separately(file: &Path, directory: &Path) -> bool {
    match (mount_id(file), mount_id(directory)) {
        (Some(file), Some(directory)) => file != directory,
        _ => is_mount_point(&read_mountinfo(), file),
    }
}

/// Returns the id of the mount that contains `path`, or `None` on Linux kernels before 5.8.
fn mount_id(path: &Path) -> Option<u64> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
    (found.stx_mask & StatxFlags::MNT_ID.bits() != 0).then_some(found.stx_mnt_id)
}

/// Returns whether `path` is a mount point. In a `mountinfo` line, the mount point is the fifth field, with spaces
/// escaped as `\040`.
fn is_mount_point(mounts: &str, path: &Path) -> bool {
    let path = path.to_string_lossy().replace('\\', "\\134").replace(' ', "\\040").replace('\t', "\\011");
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(&*path))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_MOUNTINFO: &str = "\
28 1 254:0 / / rw,relatime - ext4 /dev/vda rw
46 28 0:41 / /mnt/far rw,nosuid - fuse.sshfs user@host: rw,user_id=0
47 28 0:42 / /mnt/disk rw shared:7 master:1 - fuseblk /dev/sdb1 rw
50 28 254:0 /srv/token.db /var/lib/my\\040keys/token.db rw - ext4 /dev/vda rw
";

    #[test]
    fn local_file_systems_are_accepted_and_network_ones_rejected() {
        // The magic numbers of ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs.
        for local in [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x0102_1994, 0x794c_7630] {
            assert_eq!(network_file_system_name(local, ""), None, "{local:x}");
        }
        for (magic, name) in
            [(0x6969, "NFS"), (0xff53_4d42, "SMB"), (0x0102_1997, "9P"), (0x0131_11a8, "IBRIX")]
        {
            assert_eq!(network_file_system_name(magic, "").as_deref(), Some(name));
        }
    }

    #[test]
    fn only_known_local_fuse_types_are_accepted() {
        for local in ["fuseblk", "fuse.fuse-overlayfs", "fuse.gocryptfs"] {
            assert_eq!(network_file_system_name(FUSE_MAGIC, local), None, "{local}");
        }
        for (remote, name) in
            [("fuse.sshfs", "FUSE (sshfs)"), ("fuse", "FUSE"), ("virtiofs", "virtiofs"), ("", "FUSE")]
        {
            assert_eq!(network_file_system_name(FUSE_MAGIC, remote).as_deref(), Some(name));
        }
    }

    #[test]
    fn mountinfo_is_parsed() {
        assert_eq!(mount_type_of(SAMPLE_MOUNTINFO, "0:41"), Some("fuse.sshfs"));
        assert_eq!(mount_type_of(SAMPLE_MOUNTINFO, "0:42"), Some("fuseblk"));
        assert_eq!(mount_type_of(SAMPLE_MOUNTINFO, "0:4"), None);
        assert!(is_mount_point(SAMPLE_MOUNTINFO, Path::new("/var/lib/my keys/token.db")));
        assert!(!is_mount_point(SAMPLE_MOUNTINFO, Path::new("/var/lib/my keys")));
    }

    #[test]
    fn separate_mounts_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token.db");
        std::fs::write(&file, "").unwrap();
        assert!(!is_mounted_separately(&file, directory.path()));
        assert!(is_mounted_separately(Path::new("/proc"), Path::new("/")));
    }
}
