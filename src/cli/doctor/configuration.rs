//! Checks which configuration file is read, and whether it is usable.

use super::Finding;
use crate::context::Context;
use strongroom_files::system;
use strongroom_model::config::Config;

pub(crate) fn check_configuration(context: &Context, usable: bool) -> Finding {
    let path = context.options.config.clone().or_else(Config::default_path);
    let found = match &path {
        Some(path) => path.display().to_string(),
        None => "no file: built-in defaults".into(),
    };
    if !usable {
        return Finding::error(
            "configuration",
            format!("{found} cannot be used"),
            "Fix the error shown below.",
        );
    }
    match path.as_deref().map(std::fs::metadata) {
        Some(Ok(file)) if system::others_can_write(&file) => Finding::error(
            "configuration",
            format!("{found} can be written by others"),
            "Run chmod go-w on the file: anyone who can write to it controls which token programs see.",
        ),
        Some(Ok(file)) if file.len() == 0 => {
            Finding::ok("configuration", format!("{found}: empty, so built-in defaults apply"))
        }
        _ => Finding::ok("configuration", found),
    }
}
