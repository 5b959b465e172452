//! Managed etcd: the service runs etcd as its child, and carries etcd's traffic between the hosts.

pub mod report;
