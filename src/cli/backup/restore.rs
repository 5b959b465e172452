//! `strongroom backup restore`: restores a whole token, one user or one key, or merges a backup into a cluster.

use super::build_unusable_backup_error;
use super::local::{ANONYMOUS_ACCESS, resolve_backup_path};
use super::secrets::BackupSecretOptions;
use crate::backup::restore;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure, format_timestamp, quoted, usage};
use crate::progress::Progress;
use crate::rights::format_rights;
use crate::wording::format_count;
use serde::Serialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use strongroom_admin::clients::hosts::{build_trust_line, format_trust_command};
use strongroom_admin::wording::{advise_on_damaged_token, format_move_aside};
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::notices::queue_notice;
use strongroom_keyfile::pem;
use strongroom_model::backup::{BackupFile, BackupSecret, parse_id};
use strongroom_model::config::{SealConfig, ServiceConfig};
use strongroom_token::backup::{
    ClusterRestoreMode, MergeCounts, RestoreNotices, RestoreOptions, RestoreOutcome, RestoreScope,
    RestoredKeyNotice, RestoredObject, verify_backup_file,
};
use strongroom_token::{Client, Token};

#[derive(clap::Args)]
pub(crate) struct Restore {
    /// The backup's file, or its name in `backup list`.
    file: PathBuf,
    #[command(flatten)]
    secret: BackupSecretOptions,
    /// Restore only this user, with their keys and the objects shared with them.
    #[arg(long, value_name = "NAME", conflicts_with = "only_key")]
    only_user: Option<String>,
    /// Restore only the object with this CKA_UNIQUE_ID. For a key, all missing versions are restored.
    #[arg(long, value_name = "ID")]
    only_key: Option<String>,
    /// Restore only the key version, or other object, with this CKA_UNIQUE_ID.
    #[arg(long, value_name = "ID", conflicts_with_all = ["only_user", "only_key"])]
    only_version: Option<String>,
    /// Overwrite data even if it is newer than the backup.
    #[arg(long)]
    force: bool,
    /// Merge into this host's running cluster: missing records are replicated to all members. Newer records are kept,
    /// and destroyed ones stay destroyed unless --only-user or --only-key names them.
    #[arg(long, conflicts_with = "new_cluster")]
    merge: bool,
    /// Restore as a standalone token. `cluster create` can then start a new cluster from it.
    #[arg(long)]
    new_cluster: bool,
    /// With --new-cluster, after all hosts were lost: keep the backup's enrolled clients, and print the line that makes
    /// them trust this host.
    #[arg(long, requires = "new_cluster", conflicts_with_all = ["merge", "only_user", "only_key", "only_version"])]
    with_clients: bool,
    /// With --merge: also restore records that no member of this cluster wrote. They may have been destroyed before the
    /// cluster was formed.
    #[arg(long, requires = "merge", conflicts_with_all = ["only_user", "only_key", "only_version"])]
    with_unknown: bool,
    /// Require the backup's audit log to be signed with this public key, a file written by `audit key`.
    #[arg(long, value_name = "FILE")]
    audit_key: Option<PathBuf>,
}

impl Run for Restore {
    fn run(&self, context: &mut Context) -> CommandResult {
        let token = context.token()?;
        let file = &resolve_backup_path(token, &self.file);
        let id = |id: &String| {
            let wrong = || {
                usage!("{id} is not a valid object ID.").hint("specify the ID that `key delete` printed. `strongroom audit list --event destroy` has it too, and a pair has two.")
            };
            parse_id(id).ok_or_else(wrong)
        };
        let scope = match (&self.only_user, &self.only_key, &self.only_version) {
            (Some(name), ..) => RestoreScope::User(name),
            (_, Some(key), _) => RestoreScope::Key(id(key)?),
            (.., Some(version)) => RestoreScope::Version(id(version)?),
            (None, None, None) => RestoreScope::Whole,
        };
        let outcome = "nothing was restored, and nothing changed.";
        let refused = || failure!("{}: {outcome}", file.display());
        let unusable = |error| build_unusable_backup_error(file, error, outcome);
        let failed = |error: Error| {
            error.explain(|code| match (code, scope) {
                (Code::UserNotLoggedIn, _) => code.into(),
                // The token gives the cause and the remedy. Do not suggest `--force`, which may not help here.
                (
                    Code::ActionProhibited | Code::ArgumentsBad,
                    RestoreScope::User(_) | RestoreScope::Key(_) | RestoreScope::Version(_),
                ) => refused(),
                (Code::ActionProhibited, _) if self.force || self.merge || !token.file_exists() => refused(),
                _ => unusable(Error::new(code)),
            })
        };

        let audit_key = self.audit_key.as_deref().map(pem::read_ed25519_public_key).transpose()?;
        let cluster = match (self.merge, self.new_cluster) {
            (true, _) => ClusterRestoreMode::Merge,
            (_, true) => ClusterRestoreMode::New,
            _ => ClusterRestoreMode::Unspecified,
        };
        let options = RestoreOptions {
            force: self.force,
            audit_key,
            cluster,
            include_unknown: self.with_unknown,
            with_clients: self.with_clients,
        };
        let header = BackupFile::open(file).map_err(unusable)?.header;
        // Reject a backup of a different token before prompting for a password. Otherwise the user would probably enter
        // that other token's officer password, which counts as a failed login on this token.
        if is_backup_of_another_token(token, &header.token) {
            return Err(build_token_mismatch_error(file, token.path()));
        }
        let made = header.made;
        let secret = self.secret.read()?;
        let officer = match token.file_exists() {
            true => {
                token
                    .check_ready()
                    .and_then(|()| token.users().map(drop))
                    .map_err(|error| build_unusable_token_error(token, error))?;
                Some(context.log_in_officer(false)?)
            }
            false => None,
        };
        let access = officer.as_ref().map_or(ANONYMOUS_ACCESS, |officer| officer.access());
        let leaves_cluster = self.new_cluster && officer.is_some() && token.member_id()?.is_some();
        let mut progress = Progress::new("bytes");
        let on_progress = &mut |done, all| progress.update(done, all);
        let restored = token.restore_backup(access, file, &secret, scope, options, on_progress);
        progress.finish();
        let restored = restored.map_err(|error| {
            error.explain(|code| match code {
                Code::DeviceMemory | Code::TokenWriteProtected | Code::FunctionFailed | Code::Pending
                    if self.merge && matches!(scope, RestoreScope::Whole) =>
                {
                    failure!(
                        "{}: the merge has not finished, but may have stored some records.",
                        file.display()
                    )
                    .hint("correct the cause above, and repeat the merge.")
                }
                // Either of the two may be the damaged one.
                Code::DeviceError | Code::EncryptedDataInvalid if is_restorable(file, &secret) => {
                    match officer {
                        Some(_) => build_unusable_token_error(token, Error::DeviceError)
                            .because("The backup is intact."),
                        None => {
                            refused().hint("the backup is intact: check the token's directory and its disk.")
                        }
                    }
                }
                Code::TokenNotRecognized if officer.is_none() => {
                    refused().hint(advise_on_unusable_seal(token))
                }
                _ => failed(Error::new(code)),
            })
        })?;
        if leaves_cluster {
            queue_notice(
                "This host has left its cluster. Restart its service or agent. If other members remain, run `strongroom cluster remove NAME` on one of them.".into(),
            );
        }
        let named = !restored.created_token && !matches!(scope, RestoreScope::Whole);
        Ok(match (named, self.merge) {
            (true, _) => returned(&restored, scope, &made, token.path()),
            (false, true) => merged(restored),
            (false, false) if self.with_clients => restore::add_restored_clients(
                build_full_restore_output(restored, token.path().display()),
                token,
                &context.config()?.service,
                &made,
            )?,
            (false, false) => build_full_restore_output(restored, token.path().display()),
        })
    }
}

/// Returns whether the slot already has a token, and it is not the token with the backup's token ID `id`. The check
/// uses the token's serial number, which is a prefix of its ID.
fn is_backup_of_another_token(token: &Token, id: &str) -> bool {
    token.file_exists() && token.info().is_ok_and(|info| !id.replace('-', "").starts_with(&info.serial))
}

fn build_token_mismatch_error(backup: &Path, token: &Path) -> Failure {
    failure!(
        "{} is a backup of a different token than {}, and an existing token is never overwritten by another; \
         nothing was restored.",
        backup.display(),
        token.display()
    )
    .hint(hint!(
        "a restore creates the token itself, and needs no `init`. If no program uses the existing token, move it \
         aside and run this command again: `{shell}`. To keep both tokens, restore \
         into another [[slot]].",
        shell = format_move_aside(token)
    ))
}

/// Builds the error for an existing token that cannot be read, so that nothing can be restored over it.
fn build_unusable_token_error(token: &Token, error: Error) -> Failure {
    error.explain(|code| {
        let condition =
            if code == Code::DeviceError { "" } else { "correct the cause above. If that is not possible: " };
        failure!("The existing token {} cannot be used; nothing was restored.", token.path().display())
            .hint(Hint::from(condition) + advise_on_damaged_token(token))
    })
}

fn advise_on_unusable_seal(token: &Token) -> Hint {
    match &token.config().seal {
        SealConfig::KeyFile(file) | SealConfig::DropInKeyFile(file) => hint!(
            "correct the cause above. If the seal key is damaged and no other slot uses it, move it aside: `mv -n {file} \
             {file}.damaged`. Then `strongroom backup restore FILE` makes a new one.",
            file = quoted(file)
        ),
        _ => "correct the cause above, or the slot's `seal` in the configuration.".into(),
    }
}

fn is_restorable(backup: &Path, secret: &BackupSecret) -> bool {
    let contents = verify_backup_file(backup, secret, &mut |_, _| {});
    contents.is_ok_and(|contents| !contents.undecodable.iter().any(|record| record.may_stop_restore()))
}

fn build_full_restore_output(restored: RestoreOutcome, path: impl std::fmt::Display) -> Output {
    let RestoreOutcome { created_token: new, users, objects, skipped: left_out, notices, .. } = restored;
    let where_to = if new { format!("a new token, {path}") } else { format!("the token {path}") };
    let mut sentence = Hint::from(format!(
        "Restored {} and {} to {where_to}.",
        format_count(users, "user"),
        format_count(objects, "object")
    ));
    if left_out > 0 {
        sentence += format!(
            "\n{left_out} objects were skipped: they now have a different owner or different data keys."
        );
    }
    for line in restore::format_notice_lines(&notices) {
        sentence += Hint::from("\n") + line;
    }
    sentence += "\nNext: `strongroom verify`; the passwords from the time of the backup are valid.";
    let data = json!({ "new": new, "users": users, "objects": objects, "left_out": left_out });
    restore::add_notice_fields(Output::message(sentence, data), &notices)
}

/// The maximum number of objects that the output of a restore lists. Keys that are unusable after the restore do not
/// count towards this limit.
pub(super) const MAX_LISTED_OBJECTS: usize = 20;

/// Builds the output after restoring a single user or key.
fn returned(restored: &RestoreOutcome, what: RestoreScope<'_>, made: &str, path: &Path) -> Output {
    let RestoreOutcome { users, objects, skipped: left_out, merged, details: returned, notices, .. } =
        restored;
    let day = made.get(..10).unwrap_or(made);
    let mut lines = vec![Hint::from(match what {
        RestoreScope::User(name) => {
            format!(
                "Restored {name} and {} to the token {}, as of {day}.",
                format_count(objects, "object"),
                path.display()
            )
        }
        _ => format!(
            "Restored {} to the token {}, as of {day}.",
            format_count(objects, "object"),
            path.display()
        ),
    })];
    let descriptions: Vec<String> = returned.objects.iter().filter_map(describe_unusable_object).collect();
    lines.extend(descriptions.iter().take(MAX_LISTED_OBJECTS).cloned().map(Hint::from));
    if descriptions.len() > MAX_LISTED_OBJECTS {
        lines.push(
            format!("… and {} more: --json lists them all.", descriptions.len() - MAX_LISTED_OBJECTS).into(),
        );
    }
    if *left_out > 0 {
        lines.push(
            format!(
                "{left_out} objects were skipped: they now have a different owner or different data keys."
            )
            .into(),
        );
    }
    lines.extend(restore::format_notice_lines(notices));
    if returned.needs_former_password {
        let owner = returned.objects.first().map_or("", |object| object.owner.as_str());
        lines.push(hint!(
            "{owner}'s account keys have changed since the backup; the restored objects must be unlocked with the \
             password of {day}: `strongroom user former-password --user {owner}`.",
            owner,
            day
        ));
    }
    if returned.without_reset {
        lines.push("No officer can reset the password until the user changes it.".into());
    }
    if returned.kms_credentials {
        lines.push(hint!(
            "The AWS KMS credentials are those of {day}, even if they were revoked since; later ones are gone. \
             `strongroom kms rotate-credentials STORE` creates new ones for KMS; running it again with --end-old \
             then revokes the others.",
            day
        ));
    }
    if merged.pending {
        lines.push(
            "The cluster has not confirmed the restore yet: check with `strongroom cluster status`.".into(),
        );
    }
    lines.push(match what {
        RestoreScope::User(name) => {
            hint!(
                "Next: `strongroom verify`; the password of {name} is the one that was valid on {day}.",
                name,
                day
            )
        }
        _ => "Next: `strongroom verify`.".into(),
    });
    let data = json!({
        "new": false, "users": users, "objects": objects, "left_out": left_out, "as_on": made, "returned": returned,
        "merged": merged,
    });
    restore::add_notice_fields(Output::message(Hint::from_lines(lines), data), notices)
}

/// Says why programs cannot use a restored object as they did, if that is so.
fn describe_unusable_object(object: &RestoredObject) -> Option<String> {
    let RestoredObject { id, owner, suspended, in_place, .. } = object;
    let suspension = if *suspended { "; it is suspended" } else { "" };
    let inactive = if in_place.is_some() { "; it is not the active version" } else { "" };
    (*suspended || in_place.is_some()).then(|| format!("{id} belongs to {owner}{suspension}{inactive}."))
}

fn merged(restored: RestoreOutcome) -> Output {
    let RestoreOutcome { users, objects, skipped: left_out, merged, notices, .. } = restored;
    let MergeCounts { same, updated, newer, destroyed, unknown, removed, pending } = merged;
    let mut sentence = Hint::from(format!(
        "Restored {} and {} to the cluster.",
        format_count(users, "user"),
        format_count(objects, "object")
    ));
    let left = [
        (updated, "records were older in the cluster, and were updated from the backup."),
        (same, "already match the backup."),
        (newer, "are newer in the cluster, and were kept."),
        (
            destroyed,
            "were destroyed in the cluster, and were not restored; --only-key or --only-user restores one.",
        ),
        (
            unknown,
            "were not written by a member of this cluster, and were skipped; --with-unknown includes them.",
        ),
        (
            left_out,
            "were skipped: officers, users whose name is taken, a clone's changes to closed keys, or objects that no \
             user here could decrypt.",
        ),
        (removed, "that the backup records as destroyed were also removed here."),
    ];
    for (count, what) in left.iter().filter(|(count, _)| *count > 0) {
        sentence += format!("\n{count} {what}");
    }
    for line in format_notice_lines(&notices) {
        sentence += Hint::from("\n") + line;
    }
    sentence += match pending {
        true => {
            "\nThe cluster has not confirmed all changes yet: `strongroom cluster status` shows when nothing is \
             pending."
        }
        false => "\nNext: `strongroom cluster status`; all members should soon show the same digest.",
    };
    let data = json!({ "users": users, "objects": objects, "left_out": left_out, "merged": merged });
    add_notice_fields(Output::message(sentence, data), &notices)
}

#[derive(Serialize)]
struct RestoredClient {
    name: String,
    /// The users that the client may log in as. Empty means any user.
    users: Vec<String>,
    /// When the client's access ends, or `None` if it never does.
    until: Option<String>,
    expired: bool,
}

impl RestoredClient {
    fn new(token: &Token, client: Client) -> Result<RestoredClient, Error> {
        let (users, expired) = (token.allowed_user_names(&client)?, client.has_expired());
        Ok(RestoredClient {
            name: client.name,
            users,
            until: client.valid_until.map(format_timestamp),
            expired,
        })
    }

    fn describe(&self) -> String {
        let users = if self.users.is_empty() { "anybody".into() } else { self.users.join(" ") };
        let end = match &self.until {
            Some(until) if self.expired => format!("; expired at {until}, until `client renew` extends it"),
            Some(until) => format!("; until {until}"),
            None => String::new(),
        };
        format!("  {} (users: {users}{end})", self.name)
    }
}

/// Adds the restored token's clients to `output`. `made` is the time of the backup.
pub(super) fn add_restored_clients(
    output: Output,
    token: &Token,
    service: &ServiceConfig,
    made: &str,
) -> CommandResult {
    let clients = token.clients()?.into_iter().map(|client| RestoredClient::new(token, client));
    let mut clients = clients.collect::<Result<Vec<_>, _>>()?;
    clients.sort_by(|one, other| one.name.cmp(&other.name));
    let line = build_trust_line(token, service)?;
    let command = format_trust_command(&line);
    let text = match clients.iter().map(RestoredClient::describe).collect::<Vec<_>>().join("\n") {
        none if none.is_empty() => "The backup has no enrolled clients.".into(),
        list => hint!(
            "These clients are enrolled, as of {made}:\n{list}\nIf one was revoked after that time, revoke it again \
             before you start the service: `strongroom client revoke NAME`.\nThen run this line, which is not secret, \
             on each client. Its programs must log in again.\n{command}",
            made,
            list,
            command
        ),
    };
    Ok(output
        .append_line(text)
        .with("clients", json!(clients))
        .with("as_on", json!(made))
        .with("line", json!(line.to_string())))
}

pub(crate) fn add_notice_fields(output: Output, notices: &RestoreNotices) -> Output {
    let RestoreNotices { keys, dropped, locked, untrusted, unreadable, unlocked, regained } = notices;
    let output = output.with("keys", json!(keys)).with("dropped", json!(dropped));
    let output = output.with("locked", json!(locked)).with("untrusted", json!(untrusted));
    let output = output.with("regained", json!(regained));
    let rare = [("unreadable", unreadable), ("unlocked", unlocked)].into_iter();
    rare.filter(|(_, list)| !list.is_empty())
        .fold(output, |output, (name, list)| output.with(name, json!(list)))
}

pub(crate) fn format_notice_lines(notices: &RestoreNotices) -> Vec<Hint> {
    let RestoreNotices { keys, dropped, locked, untrusted, unreadable, unlocked, regained } = notices;
    // A key is unusable after the restore if it is suspended or has no active version. List all such keys, even if
    // there are more than `MAX_LISTED_OBJECTS`.
    let (unusable, working): (Vec<_>, Vec<_>) =
        keys.iter().partition(|key| key.active.is_none() || !key.suspended.is_empty());
    let mut lines: Vec<_> =
        unusable.iter().chain(working.iter().take(MAX_LISTED_OBJECTS)).map(|key| describe_key(key)).collect();
    if working.len() > MAX_LISTED_OBJECTS {
        let more = working.len() - MAX_LISTED_OBJECTS;
        lines
            .push(format!("{more} more keys have a different active version: --json lists them all.").into());
    }
    lines.extend(format_rights("These rights return:", regained).map(Hint::from));
    if !dropped.is_empty() {
        lines.push(format!(
            "These objects were removed because they are not in the backup: {}. Only a later backup can restore \
             them, or recover data encrypted with any of those keys.",
            format_id_list(dropped)
        ).into());
    }
    for name in locked {
        lines.push(hint!("{name} stays locked. The password or second factor from the backup may have been stolen: replace it with \
         `strongroom user set-password {name}`, or keep it with `strongroom user unlock {name}`.", name));
    }
    for name in unlocked {
        lines.push(
            format!(
                "Warning: {name} was locked after the backup, or got a new second factor, and can log in \
             with the password of that time again. It may \
             have been stolen: change it now."
            )
            .into(),
        );
    }
    lines.extend(
        unreadable.iter().map(|id| Hint::parse(&strongroom_token::describe_unreadable_restrictions(id))),
    );
    if !untrusted.is_empty() {
        lines.push(
            format!(
                "These keys stay untrusted, because an officer has revoked their trust: {}.",
                format_id_list(untrusted)
            )
            .into(),
        );
    }
    lines
}

fn format_id_list(ids: &[String]) -> String {
    match ids.split_at_checked(MAX_LISTED_OBJECTS) {
        Some((named, rest @ [_, ..])) => {
            format!("{} and {} more (--json lists them all)", named.join(", "), rest.len())
        }
        _ => ids.join(", "),
    }
}

fn describe_key(RestoredKeyNotice { key, label, active, previous, suspended }: &RestoredKeyNotice) -> Hint {
    let name = label.as_ref().map_or_else(|| key.clone(), |label| format!("{label:?} ({key})"));
    let Some(active) = active else {
        return hint!(
            "Key {name} has no active version: only retired versions are left. To create one, its owner runs \
             `strongroom key rotate KEY.vN` on the newest retired version.",
            name
        );
    };
    let previous = previous.as_ref().filter(|previous| *previous != active);
    let instead = previous.map_or_else(String::new, |previous| format!(", instead of {previous}"));
    let mut line = hint!("Key {name}: version {active} is active{instead}.", name, active, instead);
    if !suspended.is_empty() {
        line += hint!(
            " It was rotated with --retire-now after the backup and may be stolen, so this restore suspended {suspended}. Its owner \
             replaces it with `strongroom key rotate {active} --retire-now`, and then runs `strongroom key resume` on the \
             new version.",
            active,
            suspended = suspended.join(", ")
        );
    }
    line
}
