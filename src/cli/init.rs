//! `strongroom init`: creates a token with an officer and a crypto user in one step, and suggests first commands.

use crate::cluster::command::{
    ResetPolicyOption, activate_without_user, build_reset_policy, build_threshold_parser, initialize_token,
    parse_token_label,
};
use crate::context::{Context, Run};
use crate::identity::{IdentityOptions, password_length_range, secret_from_env};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::prompt;
use crate::wording::{self, build_password_length_error};
use clap::ValueEnum;
use cryptoki_sys::CKU_SO;
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_base::hint::Hint;
use strongroom_base::warning::print_stderr;
use strongroom_crypto::Secret;
use strongroom_model::config::{ResetPolicy, SlotConfig};
use strongroom_model::token::Role;
use strongroom_token::Access;

/// The officer's password comes from STRONGROOM_OFFICER_PASSWORD or --officer-password-file. The user's password comes
/// from STRONGROOM_PASSWORD or --password-file. The command prompts for a password that is not supplied.
#[derive(clap::Args)]
#[command(
    after_help = "One choice cannot be undone: the reset policy says whether an officer can give a user a new password and \
                  keep the user's keys (the default). If you type the passwords at a terminal, you are asked for it; \
                  otherwise --reset-policy or `reset_policy` in the slot's configuration decides."
)]
pub(crate) struct Init {
    #[command(flatten)]
    token: TokenOptions,
    /// If the slot already has a token, succeed without changing it, even if its label, users or reset policy differ.
    #[arg(long)]
    skip_existing: bool,
}

// The options for a new token, which `cluster create` shares.
#[derive(clap::Args)]
pub(crate) struct TokenOptions {
    /// The token's label, which programs show; at most 32 bytes.
    #[arg(long, default_value = "strongroom", value_parser = parse_token_label)]
    label: String,
    /// What a password reset does to the user's keys. Cannot be changed later. With `quorum`, only the first officer is
    /// created [default: `reset_policy` in the configuration, or `keeps`].
    #[arg(long, value_enum, value_name = "POLICY")]
    reset_policy: Option<ResetPolicyOption>,
    /// With `quorum`: the number of officers needed to reset a password [default: 2].
    #[arg(long, value_name = "NUMBER", requires = "reset_policy", value_parser = build_threshold_parser())]
    reset_threshold: Option<u32>,
}

/// The settings and passwords of a token that is about to be created.
pub(crate) struct NewToken {
    label: String,
    reset_policy: ResetPolicy,
    officer_password: Secret,
    /// `None` with reset policy `quorum`, where the officers must be created before the first user.
    user_password: Option<Secret>,
}

const RESET_POLICY_HELP: &str = "\
Who may give a user a new password, and what happens to the user's keys? This cannot be changed later.
  keeps     Any one officer. The keys stay, so that officer can then use them.
  quorum    Two officers together. The keys stay. You create more officers before the first user.
  destroys  Any one officer. The user's private keys are destroyed.
";

/// The first commands suggested to a new user.
const NEXT_STEPS: &str = "\
strongroom key create signing
strongroom crypto sign signing --data \"a contract\" --out contract.sig
strongroom crypto verify signing --data \"a contract\" --signature-path contract.sig";

impl Init {
    /// Checks whether the slot already has a token. Returns `None` if it has none. Otherwise returns a "nothing was
    /// changed" output with `--skip-existing`, and an error without it.
    fn handle_existing_token(&self, context: &mut Context) -> Result<Option<Output>, Failure> {
        let token = context.token()?;
        let Some(info) = token.info().inspect_err(Error::log).ok().filter(|info| !info.serial.is_empty())
        else {
            return Ok(None);
        };
        let sentence = format!(
            "The token {} in {} is already initialised; nothing was changed.",
            info.label,
            token.path().display()
        );
        if !self.skip_existing {
            return Err(Failure::new(sentence).hint(
                "use the existing token; `strongroom status` describes it. In scripts, use --skip-existing. For a \
                 second token, add a [[slot]] to the configuration.",
            ));
        }
        Ok(Some(Output::message(
            sentence,
            json!({ "label": info.label, "serial": info.serial, "skipped": true }),
        )))
    }
}

impl TokenOptions {
    fn given_policy(&self) -> Result<Option<ResetPolicy>, Failure> {
        build_reset_policy(self.reset_policy, self.reset_threshold)
    }

    /// Reads the passwords and the reset policy for the slot, which must have no token. Changes nothing.
    pub(crate) fn read_passwords(&self, context: &mut Context) -> Result<NewToken, Failure> {
        context.ensure_no_token()?;
        let (slot, given_policy) = (context.slot()?, self.given_policy()?);
        let identity = context.options.identity.clone();
        // Check the length of each password before prompting for the next one, and before creating the token.
        let officer_password = check_length(&slot, identity.read_first_officer_password(&slot)?)?;
        let needs_user = |policy| !matches!(policy, ResetPolicy::Quorum { .. });
        let user_password = needs_user(given_policy.unwrap_or(slot.reset_policy))
            .then(|| read_user_password(context))
            .transpose()?;
        // Prompt for the reset policy after the passwords, so that this prompt does not consume input meant for the
        // password prompts.
        let asks = slot.reset_policy == ResetPolicy::Keeps
            && !context.options.json
            && prompts_for_password(&identity);
        let reset_policy = match given_policy {
            Some(given) => given,
            None if asks => prompt_reset_policy()?,
            None => slot.reset_policy,
        };
        let user_password = user_password.filter(|_| needs_user(reset_policy));
        Ok(NewToken { label: self.label.clone(), reset_policy, officer_password, user_password })
    }
}

impl NewToken {
    /// Creates the token and its first user, and then calls `as_officer` with the officer's login.
    pub(crate) fn create(
        &self,
        context: &mut Context,
        as_officer: impl FnOnce(Access<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let slot = context.slot()?;
        initialize_token(context, &self.label, self.reset_policy, &self.officer_password)?;
        let session = context.session()?.handle()?;
        let (library, token) = (context.library()?, context.require_ready_token()?);
        library.login(session, CKU_SO, Some(&slot.default_officer), &self.officer_password)?;
        let login = library.current_login(slot.id)?.ok_or(Error::UserNotLoggedIn)?;
        let access = || Access { login: Some(&login), write: true, session };
        let create_user =
            |password: &Secret| token.create_user(access(), &slot.default_user, Role::User, password);
        let made = self.user_password.as_ref().map(create_user).transpose().map_err(Failure::from);
        let made = made.and_then(|_| as_officer(access()));
        library.logout(session)?;
        made
    }
}

fn check_length(slot: &SlotConfig, password: Secret) -> Result<Secret, Failure> {
    match password_length_range(slot).contains(&password.len()) {
        true => Ok(password),
        false => Err(build_password_length_error(slot.min_pin_length)),
    }
}

/// Returns whether the first user's password is supplied, or can be prompted for.
pub(crate) fn can_read_user_password(identity: &IdentityOptions) -> bool {
    prompt::is_interactive() || has_user_password(identity)
}

/// Reads the password of the token's first crypto user.
pub(crate) fn read_user_password(context: &mut Context) -> Result<Secret, Failure> {
    let slot = context.slot()?;
    let (identity, user) = (&context.options.identity, &slot.default_user);
    if prompt::is_interactive() && !has_user_password(identity) {
        print_stderr(format_args!(
            "The crypto user \"{user}\" owns and uses keys. Programs give this password as their PIN.\n"
        ));
    }
    check_length(&slot, identity.new_password(|| Ok(password_length_range(&slot)), None, user, false)?)
}

impl Run for Init {
    fn run(&self, context: &mut Context) -> CommandResult {
        let slot = context.slot()?;
        if context.is_requesting {
            // This command never erases a token, but it is how a program's C_InitToken is requested.
            let officer = context.log_in_officer(false)?;
            context.require_ready_token()?.request_initialization(officer.access(), &self.token.label)?;
            return Ok(Output::silent());
        }
        let given_policy = self.token.given_policy()?;
        if let Some(output) = self.handle_existing_token(context)? {
            return Ok(output);
        }
        if let (None, ResetPolicy::Quorum { threshold }) = (given_policy, slot.reset_policy) {
            return Err(failure!(
                "With reset policy quorum, {threshold} officers must be created before the first user."
            )
            .hint("`strongroom cluster activate`, then `strongroom user create NAME --role CO`."));
        }
        let (officer, user) = (&slot.default_officer, &slot.default_user);
        let new = self.token.read_passwords(context)?;
        let reset_policy = new.reset_policy;
        if new.user_password.is_none() {
            let output = activate_without_user(context, &new.label, reset_policy, &new.officer_password)?;
            return Ok(match given_policy {
                Some(_) => output,
                None => output.append_line(format!(
                    "The user {user} was not created: with reset policy quorum, the officers must be created first."
                )),
            });
        }
        new.create(context, |_| Ok(()))?;
        let token = context.require_ready_token()?;
        let sentence = format!(
            "The token {} is ready: {user} owns and uses keys, the officer {officer} manages users.\n{}\nNext:",
            new.label,
            wording::format_seal_advice(&slot.seal),
        );
        let sentence =
            NEXT_STEPS.lines().map(Hint::indented).fold(Hint::from(sentence), |all, step| all + step);
        let next: Vec<_> = NEXT_STEPS.lines().collect();
        let data = json!({
            "label": new.label, "officer": officer, "user": user, "serial": token.info()?.serial, "next": next,
            "reset_policy": wording::describe_reset_policy(reset_policy)
        });
        Ok(Output::message(sentence, data))
    }
}

/// Returns whether `init` will prompt for the officer's or the user's password. It is false if a script supplies both,
/// even on a terminal.
fn prompts_for_password(identity: &IdentityOptions) -> bool {
    prompt::is_interactive()
        && !(has_user_password(identity) && identity.has_password(Some(Role::Officer), true))
}

fn has_user_password(identity: &IdentityOptions) -> bool {
    identity.has_password(Some(Role::User), false) || secret_from_env("STRONGROOM_NEW_PASSWORD").is_some()
}

/// Prompts for the password reset policy. An empty line or end of input selects the default, `keeps`.
fn prompt_reset_policy() -> Result<ResetPolicy, Failure> {
    print_stderr(RESET_POLICY_HELP);
    loop {
        let output = prompt::prompt_line("Reset policy (keeps, quorum or destroys) [keeps]: ");
        let name = ResetPolicyOption::from_str(&output, true).ok();
        if name.is_some() || output.is_empty() {
            return Ok(build_reset_policy(name, None)?.unwrap_or(ResetPolicy::Keeps));
        }
    }
}
