//! The files and sockets of a managed etcd, in a directory beside the token file.
//!
//! ```text
//! TOKEN.etcd/
//!     state.json              the generation, and the ID of this host's etcd member
//!     counters.json           the counters by which the members detect a reverted host
//!     control                 the service's control socket
//!     voters/<member>         the relay's sockets, which lead to the client sockets of the other voters
//!     work/                   etcd's working directory, and the only one that it may write to
//!         data/
//!         client:0            etcd's client socket
//!         m<member>:0         etcd's peer socket for this host, and the relay's sockets for the others
//! ```
//!
//! etcd requires the form `host:port` even for a Unix socket, and uses it as a path relative to its working directory.
//! The sockets have no authentication: the permissions of `TOKEN.etcd` protect them. The contents of `work` are not
//! trusted.

use rustix::fs::{FileType, Mode, OFlags};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use strongroom_base::descriptors::avoid_standard_streams;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::create_directory;
use tokio::net::{UnixListener, UnixStream};

/// The quota of a managed etcd. History and a new epoch can each double the 2 GiB that objects may take.
pub const QUOTA_BYTES: i64 = 8 << 30;
/// etcd's client URL, relative to its working directory.
pub const CLIENT_URL: &str = "unix://client:0";

/// The paths of one token's managed etcd.
#[derive(Clone, Debug)]
pub struct EtcdLayout {
    token: PathBuf,
}

impl EtcdLayout {
    pub fn of_token(token: &Path) -> EtcdLayout {
        EtcdLayout { token: token.to_owned() }
    }

    /// Creates the directories that are missing, for the accounts that can open the token.
    pub fn create_directories(&self) -> Result<()> {
        let owner_from = Some(self.token.as_path());
        [self.voters(), self.work()].iter().try_for_each(|directory| create_directory(directory, owner_from))
    }

    pub fn directory(&self) -> PathBuf {
        self.token.with_extension("etcd")
    }

    pub fn state_file(&self) -> PathBuf {
        self.directory().join("state.json")
    }

    pub fn counters_file(&self) -> PathBuf {
        self.directory().join("counters.json")
    }

    pub fn control_socket(&self) -> PathBuf {
        self.directory().join("control")
    }

    pub fn voters(&self) -> PathBuf {
        self.directory().join("voters")
    }

    pub fn voter_socket(&self, member: Id) -> PathBuf {
        self.voters().join(member.to_string())
    }

    pub fn work(&self) -> PathBuf {
        self.directory().join("work")
    }

    pub fn data(&self) -> PathBuf {
        self.work().join("data")
    }

    pub fn client_socket(&self) -> PathBuf {
        self.work().join("client:0")
    }

    pub fn peer_socket(&self, member: Id) -> PathBuf {
        self.work().join(format!("{}:0", etcd_name(member)))
    }

    /// Returns the sockets that may lead to a voter: that of this host's etcd, and then the relay's.
    pub fn client_sockets(&self) -> Vec<PathBuf> {
        let relayed = std::fs::read_dir(self.voters()).into_iter().flatten().flatten();
        let mut sockets: Vec<PathBuf> = relayed.map(|entry| entry.path()).collect();
        sockets.sort();
        sockets.insert(0, self.client_socket());
        sockets
    }
}

/// Returns the name of a host's etcd member.
pub fn etcd_name(member: Id) -> String {
    format!("m{member}")
}

/// Returns the peer URL of a host's etcd member. It is the same on every host.
pub fn peer_url(member: Id) -> String {
    format!("unix://{}:0", etcd_name(member))
}

/// The inverse of [`peer_url`].
pub fn member_of_peer_url(url: &str) -> Option<Id> {
    Id::parse(url.strip_prefix("unix://m")?.strip_suffix(":0")?.as_bytes())
}

/// Listens on a Unix socket whose path may have any length, and replaces a file of that name. Everyone who can reach
/// the directory can connect. Must be called in a tokio runtime.
pub fn bind_socket(path: &Path) -> io::Result<UnixListener> {
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let directory = open_path(directory)?;
    let path = descriptor_path(&directory).join(name);
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    rustix::fs::chmod(descriptor_path(&open_socket(&path)?), Mode::from_raw_mode(0o666))?;
    Ok(listener)
}

/// Connects to a Unix socket whose path may have any length. It does not follow a symbolic link of that name.
pub async fn connect_socket(path: &Path) -> io::Result<UnixStream> {
    let socket = open_socket(path)?;
    let stream = UnixStream::connect(descriptor_path(&socket)).await?;
    UnixStream::from_std(avoid_standard_streams(stream.into_std()?)?)
}

fn open_socket(path: &Path) -> io::Result<OwnedFd> {
    let socket = open_path(path)?;
    match FileType::from_raw_mode(rustix::fs::fstat(&socket)?.st_mode) {
        FileType::Socket => Ok(socket),
        _ => Err(rustix::io::Errno::NOTSOCK.into()),
    }
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

/// Returns a path of an open file that fits into the 108 bytes of a socket address.
fn descriptor_path(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_url_names_its_member() {
        let member = Id([0xab; 16]);
        assert_eq!(member_of_peer_url(&peer_url(member)), Some(member));
        assert_eq!(member_of_peer_url(CLIENT_URL), None);
    }

    #[test]
    fn sockets_have_long_paths_and_links_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let layout = EtcdLayout::of_token(&directory.path().join("long".repeat(50)).join("token.db"));
        layout.create_directories().unwrap();
        let test = async {
            drop(bind_socket(&layout.control_socket()).unwrap());
            assert!(connect_socket(&layout.control_socket()).await.is_err());
            let _listener = bind_socket(&layout.control_socket()).unwrap();
            connect_socket(&layout.control_socket()).await.unwrap();
            std::os::unix::fs::symlink(layout.control_socket(), layout.client_socket()).unwrap();
            assert!(connect_socket(&layout.client_socket()).await.is_err());
        };
        crate::block_on(test).unwrap();
    }
}
