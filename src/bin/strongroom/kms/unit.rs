//! The unit file for systemd: port 443 without root, and passwords as credentials.

use crate::context::Context;
use crate::output::Failure;
use crate::service::{STAYS_DOWN, WALLS, begin, command_line, exec_start, homes, quoted, user_of_server};
use strongroom::config::{KmsConfig, SealConfig};

/// The credential that has a user's password.
pub fn credential(user: &str) -> String {
    format!("kms-{user}")
}

pub fn text(context: &mut Context, config: &KmsConfig) -> Result<String, Failure> {
    let slot = context.slot()?;
    let owner = user_of_server(&slot.path);
    let folder =
        slot.path.parent().map(|folder| quoted(&format!("-{}", folder.display()))).unwrap_or_default();
    let mut credentials = String::new();
    for user in config.users.iter().filter(|user| user.password_file.is_none()) {
        let name = credential(&user.name);
        SealConfig::credential(&name).map_err(|why| {
            Failure::new(format!("systemd cannot hand over the password of {}: {why}.", user.name))
                .next("name a password_file in [[kms.user]].")
        })?;
        let word = shlex::try_quote(&name).unwrap_or_default();
        credentials += &format!("# systemd-creds encrypt --name={word} - /etc/credstore.encrypted/{word}\n");
        credentials += &format!("LoadCredentialEncrypted={}\n", name.replace('%', "%%"));
    }
    let command = command_line(context, &["kms", "serve"]);
    let homes = homes(context, &command)?;
    Ok(format!(
        "[Unit]\nDescription=Strongroom: AWS KMS uses its keys\nWants=network-online.target\n\
         After=network-online.target\n{}\n\
         [Service]\nType=notify\n{owner}ExecStart={}\n{credentials}\
         Restart=always\nRestartSec=2\n\
         # After a wrong password: another try would lock the user.\n\
         RestartPreventExitStatus={STAYS_DOWN}\n\
         # Port 443 without root.\n\
         AmbientCapabilities=CAP_NET_BIND_SERVICE\nCapabilityBoundingSet=CAP_NET_BIND_SERVICE\n\
         UMask=0077\nLimitNOFILE=100000\n\
         ProtectSystem=strict\nReadWritePaths={folder}\n{homes}PrivateTmp=yes\n\
         RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6\nRestrictSUIDSGID=yes\n{WALLS}\n\
         [Install]\nWantedBy=multi-user.target\n",
        begin(context)?,
        exec_start(&command),
    ))
}
