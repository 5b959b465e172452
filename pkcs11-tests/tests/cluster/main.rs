//! Tests of replication between hosts, with real etcd servers.

mod access_model;
mod agent_shutdown;
mod backup;
mod etcd_maintenance;
mod faults;
mod host_removal;
mod in_process_replication;
mod interrupted_commands;
mod remote_clients;
mod replication;
mod revocation;
mod soak;
mod support;
mod xks;

pkcs11_tests::isolate_modules!();
