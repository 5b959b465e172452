//! Managed etcd: the service runs etcd as its child, and carries etcd's traffic between the hosts.

pub mod control;
pub mod daemon;
pub mod etcd;
pub mod join;
mod json_file;
pub mod layout;
pub mod peer;
pub mod report;
mod view;
