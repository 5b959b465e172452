//! The service that `key open -- COMMAND` runs for a local token. It is part of this process, so the key ends with it, and
//! never enters the program's memory.

use crate::context::Context;
use crate::login::terminal::TOKEN_ALIAS_VARIABLE;
use crate::output::{Failure, failure};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use strongroom_model::config::{Config, ServiceConfig};
use strongroom_server::listeners::{ConnectionAdmission, run_listener, serve_unix_socket};
use strongroom_server::{Server, socket, undumpable};
use tempfile::TempDir;

/// Stops the service, and removes its socket, when it is dropped.
pub(super) struct PrivateService {
    server: &'static Server,
    _directory: TempDir,
}

impl Drop for PrivateService {
    fn drop(&mut self) {
        self.server.stop();
    }
}

/// Serves the slot's token on a socket that only this account can reach. Both `context` and `program` then use it.
pub(super) fn start(context: &mut Context, program: &mut Command) -> Result<PrivateService, Failure> {
    let failed = |error: std::io::Error| {
        failure!("The service for the command cannot be started: {error}.")
            .hint("set TMPDIR to a directory with a short path in which you can create files.")
    };
    let slot = context.slot()?;
    context.require_ready_token()?;
    // The terminal's login is stored under the name of the token's file, so it is looked up before the slot changes.
    context.terminal();
    let token_name = context.token_name()?;
    // A process has either the library's sessions or a service's.
    context.close();
    undumpable::protect_memory()?;

    let mut builder = tempfile::Builder::new();
    let directory =
        builder.prefix("strongroom-").permissions(Permissions::from_mode(0o700)).tempdir().map_err(failed)?;
    let (socket, path) = (directory.path().join("socket"), directory.path().join("config.toml"));
    let address = toml_edit::Value::from(format!("unix:{}", socket.display()));
    let text = format!("[[slot]]\nid = {0}\nservice = {address}\nservice_slot = {0}\n", slot.id);
    std::fs::write(&path, text).map_err(failed)?;

    let service = ServiceConfig { socket, ..ServiceConfig::default() };
    let mut config = Config { slots: vec![slot], remote: Vec::new(), service, ..context.config()?.clone() };
    let listener = socket::create_listener(&config.service)?;
    let admission = ConnectionAdmission::new(&mut config.service);
    let server = Server::new(config.clone(), &[])?;
    server.set_administration(strongroom_admin::ServiceHook::new(config));
    let listen = move || run_listener(serve_unix_socket(server, admission, listener));
    std::thread::Builder::new().spawn(listen).map_err(failed)?;

    // The service's slot has the durability now.
    context.options.durability = None;
    context.set_config(Config::read(&path)?);
    program.env("STRONGROOM_CONFIG", path);
    program.env(TOKEN_ALIAS_VARIABLE, format!("{}={token_name}", context.token_name()?));
    Ok(PrivateService { server, _directory: directory })
}
