//! Unit files for systemd: the socket, which programs connect to, and the service, which starts with the first of them.

use super::socket;
use crate::context::Context;
use crate::output::Failure;
use crate::service::{
    WALLS, begin, check_path, command_line, exec_start, folders, homes, user, user_of_server,
};

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Unit {
    Service,
    Socket,
}

impl Unit {
    pub fn text(self, context: &mut Context) -> Result<String, Failure> {
        match self {
            Unit::Service => service(context),
            Unit::Socket => {
                let owner = user(&context.slot()?.path);
                // The service's account may ask who is connected.
                let owner = if owner.is_empty() { owner } else { format!("Socket{owner}") };
                let service = &context.config()?.service;
                check_path(&service.socket.to_string_lossy())?;
                Ok(format!(
                    "[Unit]\nDescription=Strongroom: programs that use its keys connect here\n\n[Socket]\n\
                     ListenStream={}\n{owner}SocketMode={:04o}\n\n[Install]\n\
                     WantedBy=sockets.target\n",
                    service.socket.display().to_string().replace('%', "%%"),
                    socket::mode(service)
                ))
            }
        }
    }
}

/// What the service may do: change its tokens' folders, and speak to programs on this host. Members of a cluster also
/// speak to etcd. Monitors and clients come over the network, too.
fn service(context: &mut Context) -> Result<String, Failure> {
    let owner = user_of_server(&context.slot()?.path);
    let is_member = context.config()?.slots.iter().any(|slot| slot.cluster.is_some());
    let is_monitored = context.config()?.service.metrics.is_some();
    let listens = context.config()?.service.listen.is_some();
    // No socket of systemd starts it for other machines.
    let at_boot = if listens { "WantedBy=multi-user.target\n" } else { "" };
    let network = match is_member || is_monitored || listens {
        true => "RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6",
        false => "PrivateNetwork=yes\nRestrictAddressFamilies=AF_UNIX",
    };
    let command = command_line(context, &["serve"]);
    let homes = homes(context, &command)?;
    Ok(format!(
        "[Unit]\nDescription=Strongroom: keeps keys out of the programs that use them\n\
         Requires=strongroom-serve.socket\n{}\n\
         [Service]\nType=notify\n{owner}ExecStart={}\nRestart=on-failure\nRestartSec=1\nUMask=0077\nLimitNOFILE=100000\n\
         # Nothing but its tokens, and the socket.\n\
         ProtectSystem=strict\nReadWritePaths={}\n{homes}PrivateTmp=yes\n{network}\n\
         CapabilityBoundingSet=\nRestrictSUIDSGID=yes\n{WALLS}\n\
         [Install]\n{at_boot}Also=strongroom-serve.socket\n",
        begin(context)?,
        exec_start(&command),
        folders(context, "-")?,
    ))
}
