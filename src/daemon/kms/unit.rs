//! The systemd unit file of the KMS proxy. It allows port 443 without root, and passes passwords as credentials.

use crate::systemd::{
    AFTER_NETWORK_LINES, ServiceUnit, UnitSource, format_directory_protection_lines,
    format_seal_credential_lines, format_server_user_line, quote_unit_word,
};
use strongroom_base::notices::queue_notice;
use strongroom_model::config::{KmsConfig, SealConfig};
use strongroom_protocol::admin::report::{Failure, failure};

/// Returns the name of the systemd credential that holds a user's password.
pub fn credential_name(user: &str) -> String {
    format!("kms-{user}")
}

pub fn render_unit(
    source: &UnitSource,
    config: &KmsConfig,
    has_password_file: bool,
) -> Result<String, Failure> {
    let slot = &source.slot;
    let owner = format_server_user_line(&slot.path)?;
    warn_of_missing_settings(config, has_password_file);
    let token = std::path::absolute(&slot.path).unwrap_or_else(|_| slot.path.clone());
    let directory = token
        .parent()
        .map(|directory| quote_unit_word(&format!("-{}", directory.display())))
        .unwrap_or_default();
    let mut credentials = format_seal_credential_lines(std::slice::from_ref(slot));
    for user in config.users.iter().filter(|user| user.password_file.is_none()) {
        let name = credential_name(&user.name);
        SealConfig::credential(&name).map_err(|reason| {
            failure!("systemd cannot pass the password of {} to the service: {reason}.", user.name)
                .hint("set password_file in [[kms.user]].")
        })?;
        let word = shlex::try_quote(&name).unwrap_or_default();
        credentials += &format!("# systemd-creds encrypt --name={word} - /etc/credstore.encrypted/{word}\n");
        credentials += &format!("LoadCredentialEncrypted={}\n", name.replace('%', "%%"));
    }
    let hidden = format_directory_protection_lines(source);
    let unit = ServiceUnit {
        description: "AWS KMS uses its keys",
        dependencies: AFTER_NETWORK_LINES,
        user: &owner,
        credentials: &credentials,
        restart: "Restart=always\nRestartSec=2\n\
                  # A restart does not help if the configuration or the password is wrong.\n",
        confinement: &format!(
            "# Port 443 without root.\n\
             AmbientCapabilities=CAP_NET_BIND_SERVICE\nCapabilityBoundingSet=CAP_NET_BIND_SERVICE\n\
             UMask=0077\nLimitNOFILE=100000\nProtectSystem=strict\nReadWritePaths={directory}\n{hidden}\
             RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6\nRestrictSUIDSGID=yes\n"
        ),
        exceptions: "",
        install: "WantedBy=multi-user.target\n",
    };
    unit.render(source)
}

/// Warns if the KMS proxy's TLS certificate, private key or password is not configured. These are only warnings,
/// because they can be configured after the unit is printed.
fn warn_of_missing_settings(config: &KmsConfig, has_password_file: bool) {
    if config.certificate.is_none() || config.private_key.is_none() {
        queue_notice(
            "The service cannot start without `certificate` and `private_key`, in [kms] or as options."
                .into(),
        );
    }
    if config.users.is_empty() && !has_password_file {
        queue_notice(
            "The service cannot start without a password, and the unit gets none from the environment or the terminal. Add \
             [[kms.user]] to the configuration or give --password-file, and print the unit again."
                .into(),
        );
    }
}
