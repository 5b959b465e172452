//! The files and sockets of a managed etcd. They are defined in `replication`, because the library connects to them too.

pub use strongroom_replication::etcd_layout::*;
