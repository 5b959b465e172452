//! `login` and `logout`: log in for the interactive mode, or for a limited time in this terminal.

pub(crate) mod terminal;

use crate::context::{Context, Run};
use crate::identity::{RoleName, TerminalLogin};
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use std::time::Duration;
use strongroom_base::hint::hint;

/// The maximum duration of a terminal login: a working day.
const MAX_LOGIN_DURATION: Duration = Duration::from_secs(12 * 3600);

#[derive(clap::Args)]
pub(crate) struct LogIn {
    /// The user [default: --user, or the slot's default user or officer].
    name: Option<String>,
    /// The role of the user.
    #[arg(long, value_enum, ignore_case = true)]
    role: Option<RoleName>,
    /// How long this terminal stays logged in, up to 12h. The interactive mode stays logged in until `logout`.
    #[arg(long = "for", value_name = "TIME", default_value = "15m", value_parser = time)]
    time: Duration,
    /// Cache the login read from standard input. Used internally by `strongroom login`.
    #[arg(long, hide = true, value_name = "TOKEN")]
    hold: Option<String>,
}

fn time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|_| "expected a duration such as 15m or 8h")?;
    let fits = (Duration::from_secs(1)..=MAX_LOGIN_DURATION).contains(&time);
    if fits { Ok(time) } else { Err("the login duration must be between 1s and 12h".into()) }
}

#[derive(clap::Args)]
pub(crate) struct LogOut {}

impl Run for LogIn {
    fn run(&self, context: &mut Context) -> CommandResult {
        if let Some(token) = &self.hold {
            return terminal::serve_login_cache(token, self.time).map(|()| Output::silent()).map_err(
                |error| failure!("The login cannot be cached: {error}.").hint("use `strongroom login`."),
            );
        }
        if let Some(login) = context.logged_in_user()? {
            return Err(failure!("{} is already logged in.", login.name).hint("`logout` first."));
        }
        context.options.identity.user = self.name.clone().or(context.options.identity.user.take());
        context.options.identity.role = self.role.or(context.options.identity.role);
        context.ignore_terminal();
        let login = context.log_in(None)?;
        let (name, role) = (login.user.name, login.user.role.abbreviation());
        let data = json!({ "username": name, "role": role });
        let Some(password) = login.password.filter(|_| !context.interactive) else {
            return Ok(Output::message(format!("Logged in as {name} ({role})."), data));
        };
        terminal::spawn_login_cache(
            &context.token_name()?,
            &TerminalLogin { name: name.clone(), password },
            self.time,
        )?;
        let time = humantime::format_duration(self.time);
        let sentence = hint!(
            "This terminal is logged in as {name} ({role}) for {time}, or until `strongroom logout`.",
            name,
            role,
            time
        );
        Ok(Output::message(sentence, data))
    }
}

impl Run for LogOut {
    fn run(&self, context: &mut Context) -> CommandResult {
        let nobody = || Failure::new("Nobody is logged in.");
        if !context.interactive {
            let ended = terminal::end(&context.token_name()?);
            let sentence = "This terminal is logged out.";
            return if ended { Ok(Output::message(sentence, json!({}))) } else { Err(nobody()) };
        }
        let Some(login) = context.logged_in_user()? else { return Err(nobody()) };
        context.session()?.logout()?;
        Ok(Output::message(format!("{} is logged out.", login.name), json!({ "username": login.name })))
    }
}
