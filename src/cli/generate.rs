//! `strongroom completions` and `strongroom man`: generates shell completions and manual pages from the clap
//! definitions.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output, failure};
use crate::{command_tree, completion, examples};
use clap::Command;
use clap_complete::Shell;
use clap_mangen::roff::{Roff, roman};
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};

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
            let page = render_page(&command_tree::with_current_names(), "")
                .map_err(|e| failure!("The manual page cannot be generated: {e}."))?;
            return Ok(Output::text(String::from_utf8_lossy(&page)));
        };
        let mut root = command_tree::with_current_names().disable_help_subcommand(true);
        root.build();
        let made = std::fs::create_dir_all(folder).and_then(|()| write_pages(&root, "", folder));
        made.map_err(|e| failure!("{}: {e}.", folder.display()).hint("specify a writable directory."))?;
        let folder = folder.display().to_string();
        Ok(Output::message(format!("The manual pages are in {folder}."), json!({ "folder": folder })))
    }
}

fn render_page(command: &Command, name: &str) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    clap_mangen::Man::new(command.clone()).render(&mut page)?;
    let mut example = Roff::new();
    example.control("SH", ["EXAMPLE"]).control("nf", []);
    for line in examples::find(command, name) {
        example.text([roman(line)]);
    }
    // The usual rendering would make typographic quotes, which a shell does not take.
    page.extend(example.control("fi", []).to_roff().replace('\'', r"\(aq").into_bytes());
    Ok(page)
}

/// Writes the pages of a command and of all that it lists.
fn write_pages(command: &Command, name: &str, folder: &Path) -> io::Result<()> {
    for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
        write_pages(below, format!("{name} {}", below.get_name()).trim_start(), folder)?;
    }
    let file = folder.join(clap_mangen::Man::new(command.clone()).get_filename());
    std::fs::write(file, render_page(command, name)?)
}
