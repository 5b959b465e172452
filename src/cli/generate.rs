//! `strongroom completions` and `strongroom man`: generates shell completions and manual pages from the clap
//! definitions.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output, failure};
use crate::{command_tree, completion};
use clap_complete::Shell;
use serde_json::json;
use std::path::PathBuf;

#[derive(clap::Args)]
pub(crate) struct Completions {
    /// The shell to generate completions for.
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(clap::Args)]
pub(crate) struct Man {
    /// Write a page for each command into this directory.
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
}

impl Run for Completions {
    fn run(&self, _: &mut Context) -> CommandResult {
        Ok(Output::text(completion::script(self.shell)?))
    }
}

impl Run for Man {
    fn run(&self, _: &mut Context) -> CommandResult {
        let Some(folder) = &self.out else {
            let mut page = Vec::new();
            let rendered = clap_mangen::Man::new(command_tree::with_current_names()).render(&mut page);
            rendered.map_err(|e| failure!("The manual page cannot be generated: {e}."))?;
            return Ok(Output::text(String::from_utf8_lossy(&page)));
        };
        let made = std::fs::create_dir_all(folder)
            .and_then(|()| clap_mangen::generate_to(command_tree::with_current_names(), folder));
        made.map_err(|e| failure!("{}: {e}.", folder.display()).hint("specify a writable directory."))?;
        let folder = folder.display().to_string();
        Ok(Output::message(format!("The manual pages are in {folder}."), json!({ "folder": folder })))
    }
}
