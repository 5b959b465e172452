//! `strongroom serve` on Windows, which runs no service and only asks others.

use crate::context::Context;
use crate::output::Outcome;
use crate::{Run, hosts};

#[derive(clap::Subcommand)]
pub enum Command {
    /// Which hosts answer, and how far away they are.
    Status,
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> Outcome {
        hosts::status(&context.remote_slot()?.ok_or_else(|| context.not_enrolled())?)
    }
}
