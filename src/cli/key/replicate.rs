//! `key replicate`: copies a key to a clone of the token (a separate cluster created with `cluster clone`).

use crate::context::{Context, LocalLogin};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::replicate::{ReplicationDestination, add_regained_rights, map_replication_error, write_access};
use cryptoki_sys::{CKA_LABEL, CKA_UNIQUE_ID, CKO_CERTIFICATE};
use serde_json::json;
use strongroom_base::error::{Cause, Error, printable};
use strongroom_base::notices::queue_notice;
use strongroom_model::Id;
use strongroom_model::backup::parse_id;
use strongroom_model::object::attribute::{CKA_STRONGROOM_RETIRED, Value};
use strongroom_model::token::{Handle, Role};
use strongroom_operations::key::find::{KEY_CLASSES, find_by_name};
use strongroom_token::ImportOutcome;
use strongroom_token::cluster::replicate::{RelatedObject, RelatedObjectOutcome, Replication};

/// The destination of a key, and which of its versions to copy.
#[derive(clap::Args)]
pub(crate) struct ReplicateKeyOptions {
    #[command(flatten)]
    to: ReplicationDestination,
    /// Copy only this version, without the key's other versions.
    #[arg(long)]
    only: bool,
}

/// The objects to copy, with their ids and the labels used in the output.
struct ObjectsToCopy {
    handles: Vec<Handle>,
    ids: Vec<Id>,
    labels: Vec<String>,
}

/// Finds the keys with this name. If a key is the active version of a rotated key, its other versions are included too,
/// unless `only` is set.
fn find_objects_to_copy(
    context: &mut Context,
    local_login: &LocalLogin,
    key: &str,
    only: bool,
) -> Result<ObjectsToCopy, Failure> {
    let (session, token) = (context.session()?, context.require_ready_token()?);
    let mut handles = Vec::new();
    for (word, class) in KEY_CLASSES {
        let of_class = find_by_name(&session, key, &[class])?;
        let [found] = of_class[..] else {
            match of_class.len() {
                0 => continue,
                many => {
                    return Err(failure!("{many} {word} keys are named {key}.")
                        .hint("select one key by its ID: `strongroom key list`."));
                }
            }
        };
        let retired = token.attributes(local_login.access(), found, &[CKA_STRONGROOM_RETIRED])?;
        let is_inactive = retired.first() == Some(&Ok(Value::Bool(true)))
            || token.find_predecessor(local_login.access(), found)?.is_some();
        match only || is_inactive {
            true => handles.push(found),
            false => handles.extend(token.key_version_handles(local_login.access(), found)?),
        }
    }
    let (mut ids, mut labels) = (Vec::new(), Vec::new());
    for handle in &handles {
        let values = token.attributes(local_login.access(), *handle, &[CKA_LABEL, CKA_UNIQUE_ID])?;
        let id = values.last().and_then(|id| Id::parse(id.as_ref().ok()?.bytes()?));
        ids.push(id.unwrap_or_default());
        let texts = values.iter().flatten().filter_map(Value::bytes).find(|text| !text.is_empty());
        labels.push(String::from_utf8_lossy(texts.unwrap_or_default()).into_owned());
    }
    Ok(ObjectsToCopy { handles, ids, labels })
}

/// Joins the distinct names, and appends the singular or plural verb.
fn join_names_with_verb(names: &[&String], [one, many]: [&str; 2]) -> String {
    let mut unique: Vec<&str> = Vec::new();
    for name in names {
        if !unique.contains(&name.as_str()) {
            unique.push(name);
        }
    }
    match &unique[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last} {many}", first.join(", ")),
        names => format!("{} {one}", names.concat()),
    }
}

pub(crate) fn key(
    context: &mut Context,
    key: &str,
    ReplicateKeyOptions { to, only }: &ReplicateKeyOptions,
) -> CommandResult {
    // Fail early if the slot is remote: replication needs the token's file.
    context.slot()?;
    let other = to.token(context)?;
    let local_login = context.log_in_any_user()?;
    let token = context.require_ready_token()?;
    let clone_login = to.log_in(context, &other, &local_login)?;
    let failed = map_replication_error(key);
    let by_id = parse_id(key).filter(|_| local_login.login.role == Role::Officer);
    let (replication, ids, labels) = if let Some(id) = by_id {
        let ids = match only {
            true => vec![id],
            false => token.list_key_version_ids(local_login.access(), id).map_err(&failed)?,
        };
        let done = token
            .replicate_records(local_login.access(), &ids, &other, write_access(&clone_login))
            .map_err(&failed)?;
        let labels = ids.iter().map(ToString::to_string).collect();
        (done, ids, labels)
    } else {
        let ObjectsToCopy { handles, ids, labels } = find_objects_to_copy(context, &local_login, key, *only)?;
        if handles.is_empty() {
            return Err(failure!("There is no key {key} that you can see.").hint(
                "run `strongroom key list` to see your keys; an officer must specify a key by its ID.",
            ));
        }
        if local_login.login.role == Role::Officer {
            queue_notice(format!(
                "Warning: an officer finds only public objects by a label. If {key} has a private key, it is not copied: \
                 repeat the command with the private key's ID."
            ));
        }
        (
            token
                .replicate(local_login.access(), &handles, &other, write_access(&clone_login))
                .map_err(&failed)?,
            ids,
            labels,
        )
    };
    let Replication { outcomes: results, restricted, rival, mut regained } = replication;
    if let Some(rival) = rival {
        queue_notice(format!(
            "Warning: the clone has rotated {key} too, and keeps using its own version, {rival}. To use one version at \
             both, rotate the key here and replicate it again, until this warning ends."
        ));
    }
    let restricted = ids.iter().zip(&labels).filter(|(id, _)| restricted.contains(id));
    let restricted: Vec<_> = restricted.map(|(_, label)| label).collect();
    let is_there = |(_, result): &(Id, &ImportOutcome)| {
        matches!(result, ImportOutcome::Imported | ImportOutcome::Unchanged)
    };
    let replicated: Vec<Id> = ids.iter().copied().zip(&results).filter(is_there).map(|(id, _)| id).collect();
    let related_objects = token.replicate_related_objects(
        local_login.access(),
        &replicated,
        &other,
        write_access(&clone_login),
    );
    other.close();
    let of = |wanted: ImportOutcome| {
        let all = labels.iter().zip(&results);
        all.filter(|(_, result)| **result == wanted).map(|(label, _)| label).collect::<Vec<_>>()
    };
    let (done, same) = (of(ImportOutcome::Imported), of(ImportOutcome::Unchanged));
    let (kept, destroyed) = (of(ImportOutcome::LocalIsNewer), of(ImportOutcome::Destroyed));
    let now = join_names_with_verb(&done, ["is", "are"]) + " there now";
    let before = join_names_with_verb(&same, ["was", "were"]) + " there already";
    let mut lines = match (done.is_empty(), same.is_empty()) {
        (true, true) => Vec::new(),
        (true, false) if restricted.is_empty() => vec![before + ", unchanged."],
        (true, false) => vec![before + "."],
        (false, true) => vec![now + "."],
        (false, false) => vec![format!("{now}; {before}.")],
    };
    if !kept.is_empty() {
        let changed = join_names_with_verb(&kept, ["was changed", "were changed"]);
        lines.push(format!("{changed} more recently at the clone, and not overwritten."));
    }
    if !destroyed.is_empty() {
        let was = join_names_with_verb(&destroyed, ["was", "were"]);
        lines.push(format!("{was} destroyed at the clone, and not copied."));
    }
    if !restricted.is_empty() {
        let has = join_names_with_verb(&restricted, ["has", "have"]);
        lines.push(format!(
            "{has} new restrictions there now, such as a suspension, a date, a revoked share or a usage that is off."
        ));
    }
    let data = json!({
        "key": key, "replicated": done.len(), "same": same.len(), "newer": kept.len() + destroyed.len(),
        "versions": labels, "restricted": restricted.len(),
    });
    let output = Output::message(lines.join("\n"), data);
    let related_objects = match related_objects {
        Ok(related_objects) => related_objects,
        Err(error) => {
            return Err(explain_related_error(key, error).with_output(add_regained_rights(output, &regained)));
        }
    };
    let output = output.with("related", related_objects.iter().map(related_object_to_json).collect());
    let output = related_objects.iter().filter_map(describe_related_object).fold(output, Output::append_line);
    regained.extend(related_objects.into_iter().flat_map(|related| related.regained));
    regained.sort_unstable();
    Ok(add_regained_rights(output, &regained))
}

fn explain_related_error(key: &str, error: Error) -> Failure {
    let failure = failure!("{key} was replicated, but not all of its public keys and certificates.");
    if error.is(Cause::ApprovalNeeded) {
        return failure.caused_by(error).hint(
            "an officer needs approval for each of them: request and run this command with that object's ID in place \
             of the key's. The key's owner can replicate them all without approval.",
        );
    }
    failure
        .because(format!("{} ({})", error.meaning(), error.name()))
        .caused_by(error)
        .hint("run the command again.")
}

fn class_name(related: &RelatedObject) -> &'static str {
    if related.class == CKO_CERTIFICATE { "certificate" } else { "public key" }
}

fn related_object_to_json(related: &RelatedObject) -> serde_json::Value {
    let outcome = match related.outcome {
        RelatedObjectOutcome::Copied => "replicated",
        RelatedObjectOutcome::Unchanged => "same",
        RelatedObjectOutcome::NewerAtClone => "newer",
        RelatedObjectOutcome::Refused => "refused",
        RelatedObjectOutcome::Replaced => "deleted",
        RelatedObjectOutcome::Renamed => "renamed",
    };
    let RelatedObject { id, label, .. } = related;
    json!({ "class": class_name(related), "label": label, "id": id.to_string(), "outcome": outcome })
}

fn describe_related_object(related: &RelatedObject) -> Option<String> {
    let object = format!("{} {}", class_name(related), printable(&related.label));
    Some(match related.outcome {
        RelatedObjectOutcome::Copied => format!("Copied the {object}."),
        RelatedObjectOutcome::Unchanged => return None,
        RelatedObjectOutcome::NewerAtClone => {
            format!("Did not copy the {object}: the clone has a newer version of it.")
        }
        RelatedObjectOutcome::Refused => format!(
            "Did not copy the {object}: it belongs to another user, who must exist at the clone. An officer can \
             replicate it by its id, {}.",
            related.id
        ),
        RelatedObjectOutcome::Replaced => format!("Deleted the clone's {object}, which was renewed."),
        RelatedObjectOutcome::Renamed => {
            format!("Renamed the clone's {object}, which belongs to a retired version.")
        }
    })
}
