//! A registry of the library's open sockets and event queues, so that a forked child can close them.
//!
//! Otherwise the child would keep them open after its parent exits. etcd or a service would then have to maintain dead
//! connections, and the event queues would never be read.
//!
//! No descriptor that the library keeps may have the number of a standard stream. A program that has closed one would
//! write its messages there.

use crate::lock::locked;
use rustix::fs::{Mode, OFlags};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::{Mutex, MutexGuard};

const FIRST_ORDINARY_NUMBER: RawFd = 3;

/// Renumbers a new descriptor that has taken the place of a standard stream. That releases POSIX locks on its file.
pub fn avoid_standard_streams<T: AsFd + From<OwnedFd>>(open: T) -> io::Result<T> {
    if open.as_fd().as_raw_fd() >= FIRST_ORDINARY_NUMBER {
        return Ok(open);
    }
    Ok(rustix::io::fcntl_dupfd_cloexec(open, FIRST_ORDINARY_NUMBER)?.into())
}

/// Occupies the free numbers of the standard streams, and those that `is_unwanted` selects, until the result is dropped.
/// This is for descriptors that cannot be renumbered.
pub fn reserve_numbers(is_unwanted: impl Fn(RawFd) -> bool) -> Vec<OwnedFd> {
    let open = || rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    let must_avoid = |number| number < FIRST_ORDINARY_NUMBER || is_unwanted(number);
    std::iter::from_fn(open).take_while(|free| must_avoid(free.as_raw_fd())).collect()
}

/// A file descriptor, with the device and inode that it referred to when it was opened. These detect reuse of the
/// descriptor number, which can happen after the application closes all its descriptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descriptor {
    pub number: RawFd,
    pub device: u64,
    pub inode: u64,
}

static DESCRIPTOR_REGISTRY: Mutex<Vec<Descriptor>> = Mutex::new(Vec::new());

pub fn lock() -> MutexGuard<'static, Vec<Descriptor>> {
    locked(&DESCRIPTOR_REGISTRY)
}

/// Empties the registry and returns its contents. A forked child calls this to find the inherited descriptors that it
/// must close.
pub fn take_inherited() -> Vec<Descriptor> {
    std::mem::take(&mut locked(&DESCRIPTOR_REGISTRY))
}

/// Keeps a descriptor in the registry until dropped. Must be dropped before the descriptor.
pub struct DescriptorRegistration(Descriptor);

impl DescriptorRegistration {
    pub fn register(open: &(impl AsFd + AsRawFd)) -> io::Result<DescriptorRegistration> {
        let found = rustix::fs::fstat(open)?;
        let entry = Descriptor { number: open.as_raw_fd(), device: found.st_dev, inode: found.st_ino };
        locked(&DESCRIPTOR_REGISTRY).push(entry);
        Ok(DescriptorRegistration(entry))
    }

    /// Removes the descriptor from the registry, so that forked children keep it open.
    pub fn keep_open_in_children(&self) {
        locked(&DESCRIPTOR_REGISTRY).retain(|open| *open != self.0);
    }

    /// Returns whether the descriptor still refers to the same file. An application that closes all its descriptors may
    /// have reused the descriptor number for another file.
    pub fn is_same_file(&self, open: &impl AsFd) -> bool {
        rustix::fs::fstat(open)
            .is_ok_and(|found| (found.st_dev, found.st_ino) == (self.0.device, self.0.inode))
    }
}

impl Drop for DescriptorRegistration {
    fn drop(&mut self) {
        locked(&DESCRIPTOR_REGISTRY).retain(|open| *open != self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_is_registered_until_dropped() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let entry = DescriptorRegistration::register(&socket).unwrap();
        let descriptor = entry.0;
        assert_eq!(descriptor.number, socket.as_raw_fd());
        assert!(locked(&DESCRIPTOR_REGISTRY).contains(&descriptor));
        drop(entry);
        assert!(!locked(&DESCRIPTOR_REGISTRY).contains(&descriptor));
    }
}
