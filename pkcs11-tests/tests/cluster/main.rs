//! Tests of replication between hosts, with real etcd servers.

mod access_model;
mod admin_hosts;
mod agent_shutdown;
mod audit_members;
mod availability;
mod backup;
mod client_commands;
mod declining;
mod etcd_maintenance;
mod faults;
mod first_week;
mod host_removal;
mod host_selection;
mod in_process_replication;
mod interrupted_commands;
mod managed_daemon;
mod managed_faults;
mod managed_faults_in_commands;
mod managed_join;
mod managed_migration;
mod managed_operations;
mod managed_peers;
mod managed_setup;
mod managed_soak;
mod managed_start;
mod managed_supervisor;
mod member_lists;
mod remote_clients;
mod replication;
mod revocation;
mod soak;
mod support;
mod xks;

pkcs11_tests::isolate_modules!();
