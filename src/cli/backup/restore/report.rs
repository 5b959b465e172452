//! Words the outcome of a restore, or of its dry run.

use crate::output::{CommandResult, Output, format_timestamp};
use crate::rights::format_rights;
use crate::wording::format_count;
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use strongroom_admin::clients::hosts::{build_trust_line, format_trust_command};
use strongroom_base::error::Error;
use strongroom_base::hint::{Hint, hint};
use strongroom_model::config::ServiceConfig;
use strongroom_token::backup::{
    MergeCounts, Namesake, RestoreNotices, RestoreOutcome, RestoreScope, RestoredKeyNotice, RestoredObject,
};
use strongroom_token::{Client, Token};

/// What a restore has done, and what the operator does next.
pub(super) struct RestoreReport {
    lines: Vec<Hint>,
    next: Hint,
    data: serde_json::Value,
}

impl RestoreReport {
    pub(super) fn into_output(self, restored: &RestoreOutcome) -> Output {
        let text = Hint::from_lines(self.lines.into_iter().chain([self.next]));
        add_notice_fields(Output::message(text, self.data), &restored.notices)
    }

    pub(super) fn into_dry_run_output(mut self, restored: &RestoreOutcome, leaves_cluster: bool) -> Output {
        self.lines.insert(0, "This is a dry run. The restore would report:".into());
        if !restored.clients.is_empty() {
            self.lines.push(format!("These clients are enrolled: {}.", restored.clients.join(", ")).into());
            self.data["clients"] = restored.clients.iter().map(|name| json!({ "name": name })).collect();
        }
        self.lines.extend(leaves_cluster.then(|| "This host has left its cluster.".into()));
        let approval = &restored.approval;
        if !approval.closed_keys.is_empty() {
            let keys = format_id_list(&approval.closed_keys);
            self.lines.push(format!("These closed keys are destroyed or changed: {keys}.").into());
        }
        if approval.is_needed {
            self.lines
                .push("The restore itself needs approval: `strongroom approval request` asks for it.".into());
        }
        self.next = match (restored.created_token, restored.needs_force) {
            (true, _) => {
                "Nothing was changed. This slot has no token to compare with, so whatever was withdrawn after the backup \
                 would return unnamed."
            }
            (_, true) => "Nothing was changed. The restore itself needs --force, because it overwrites what the token has now.",
            _ => "Nothing was changed.",
        }
        .into();
        self.into_output(restored)
            .with("dry_run", json!(true))
            .with("needs_force", json!(restored.needs_force))
            .with("needs_approval", json!(approval.is_needed))
            .with("affected_closed_keys", json!(approval.closed_keys))
    }
}

pub(super) fn report_whole_restore(restored: &RestoreOutcome, path: &Path) -> RestoreReport {
    let RestoreOutcome { created_token: new, users, objects, skipped: left_out, notices, .. } = restored;
    let which = if *new { "a new token," } else { "the token" };
    let (user_count, object_count) = (format_count(users, "user"), format_count(objects, "object"));
    let mut lines =
        vec![format!("Restored {user_count} and {object_count} to {which} {}.", path.display()).into()];
    lines.extend(describe_skipped(*left_out));
    lines.extend(format_notice_lines(notices));
    RestoreReport {
        lines,
        next: "Next: `strongroom verify`; the passwords from the time of the backup are valid.".into(),
        data: json!({ "new": new, "users": users, "objects": objects, "left_out": left_out }),
    }
}

fn describe_skipped(count: u64) -> Option<Hint> {
    let line =
        format!("{count} objects were skipped: they now have a different owner or different data keys.");
    (count > 0).then(|| line.into())
}

/// The maximum number of objects that the output of a restore lists. Keys that are unusable after the restore do not
/// count towards this limit.
const MAX_LISTED_OBJECTS: usize = 20;

/// Reports the restore of one user or one key into an existing token.
pub(super) fn report_partial_restore(
    restored: &RestoreOutcome,
    what: RestoreScope<'_>,
    made: &str,
    path: &Path,
) -> RestoreReport {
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
    lines.extend(describe_skipped(*left_out));
    lines.extend(format_notice_lines(notices));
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
    let next = match what {
        RestoreScope::User(name) => {
            hint!(
                "Next: `strongroom verify`; the password of {name} is the one that was valid on {day}.",
                name,
                day
            )
        }
        _ => "Next: `strongroom verify`.".into(),
    };
    let data = json!({
        "new": false, "users": users, "objects": objects, "left_out": left_out, "as_on": made, "returned": returned,
        "merged": merged,
    });
    RestoreReport { lines, next, data }
}

/// Says why programs cannot use a restored object as they did, if that is so.
fn describe_unusable_object(object: &RestoredObject) -> Option<String> {
    let RestoredObject { id, owner, suspended, in_place, .. } = object;
    let suspension = if *suspended { "; it is suspended" } else { "" };
    let inactive = if in_place.is_some() { "; it is not the active version" } else { "" };
    (*suspended || in_place.is_some()).then(|| format!("{id} belongs to {owner}{suspension}{inactive}."))
}

pub(super) fn report_merge(restored: &RestoreOutcome) -> RestoreReport {
    let RestoreOutcome { users, objects, skipped: left_out, merged, notices, .. } = restored;
    let MergeCounts { same, updated, newer, destroyed, unknown, removed, pending } = *merged;
    let (user_count, object_count) = (format_count(users, "user"), format_count(objects, "object"));
    let mut lines = vec![format!("Restored {user_count} and {object_count} to the cluster.").into()];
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
            "were not written by a member of this cluster, and were skipped; --with-unknown includes them, also deletions.",
        ),
        (
            *left_out,
            "were skipped: officers, users whose name is taken, a clone's changes to closed keys, or objects that no \
             user here could decrypt.",
        ),
        (removed, "that the backup records as destroyed were also removed here."),
    ];
    lines.extend(
        left.iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| Hint::from(format!("{count} {what}"))),
    );
    lines.extend(format_notice_lines(notices));
    let next = if pending {
        "The cluster has not confirmed all changes yet: `strongroom cluster status` shows when nothing is pending."
    } else {
        "Next: `strongroom cluster status`; all members should soon show the same digest."
    };
    let data = json!({ "users": users, "objects": objects, "left_out": left_out, "merged": merged });
    RestoreReport { lines, next: next.into(), data }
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

fn add_notice_fields(output: Output, notices: &RestoreNotices) -> Output {
    let RestoreNotices {
        keys,
        dropped,
        dropped_users,
        ownerless,
        locked,
        untrusted,
        suspended,
        unreadable,
        unlocked,
        namesakes,
        regained,
    } = notices;
    let output = output.with("keys", json!(keys)).with("dropped", json!(dropped));
    let output = output.with("locked", json!(locked)).with("untrusted", json!(untrusted));
    let output = output.with("regained", json!(regained));
    let output = if namesakes.is_empty() { output } else { output.with("namesakes", json!(namesakes)) };
    let rare = [
        ("dropped_users", dropped_users),
        ("ownerless", ownerless),
        ("suspended", suspended),
        ("unreadable", unreadable),
        ("unlocked", unlocked),
    ]
    .into_iter();
    rare.filter(|(_, list)| !list.is_empty())
        .fold(output, |output, (name, list)| output.with(name, json!(list)))
}

fn format_notice_lines(notices: &RestoreNotices) -> Vec<Hint> {
    let RestoreNotices {
        keys,
        dropped,
        dropped_users,
        ownerless,
        locked,
        untrusted,
        suspended,
        unreadable,
        unlocked,
        namesakes,
        regained,
    } = notices;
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
            "These objects were removed because they are not in the restored part of the backup: {}. Only a backup \
             that has them can restore them, with --only-key, or recover data encrypted with any of those keys.",
            format_id_list(dropped)
        ).into());
    }
    if !dropped_users.is_empty() {
        let names = format_id_list(dropped_users);
        lines
            .push(format!("These accounts were removed because they are not in the backup: {names}.").into());
    }
    if !ownerless.is_empty() {
        lines.push(format!(
            "These objects have lost their owner: {}. To bring that user back, merge an earlier backup with --only-user.",
            format_id_list(ownerless)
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
    for Namesake { restored, other } in namesakes {
        lines.push(hint!(
            "Warning: {restored} has the label or the CKA_ID of the key {other}, so that name now finds both. Their owner \
             renames one: `strongroom key set-attribute {restored} --name label --value NAME`.",
            restored,
            other
        ));
    }
    if !suspended.is_empty() {
        lines.push(hint!(
            "These key versions stay suspended, and do not even decrypt or verify: {ids}. Their owners can end that with \
             `strongroom key resume KEY`.",
            ids = format_id_list(suspended)
        ));
    }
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
