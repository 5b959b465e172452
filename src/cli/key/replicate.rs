//! `key replicate`: copies a key to a clone of the token.

use super::find::{CLASSES, called};
use crate::context::{Context, Person};
use crate::output::{Answer, Failure, Outcome};
use crate::replicate::{To, at, refused};
use cryptoki_sys::{CKA_LABEL, CKA_UNIQUE_ID, CKO_CERTIFICATE};
use serde_json::json;
use strongroom_base::error::printable;
use strongroom_model::Id;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::CKA_STRONGROOM_RETIRED;
use strongroom_model::token::{Handle, Role};
use strongroom_token::Taken;
use strongroom_token::backup::id_of;
use strongroom_token::cluster::replicate::{Belonging, BelongingOutcome};

/// The destination of a key, and which of its versions to copy.
#[derive(clap::Args)]
pub struct KeyTo {
    #[command(flatten)]
    to: To,
    /// Only this version, without the key's other versions.
    #[arg(long)]
    only: bool,
}

/// The objects to copy, with their ids and the labels used in the output.
struct Copies {
    handles: Vec<Handle>,
    ids: Vec<Id>,
    labels: Vec<String>,
}

/// Finds the keys with this name. An active version brings all its other versions with it, unless `only` is set.
fn copies(context: &mut Context, person: &Person, key: &str, only: bool) -> Result<Copies, Failure> {
    let (session, token) = (context.session()?, context.ready_token()?);
    let mut handles = Vec::new();
    for (word, class) in CLASSES {
        let of_class = called(&session, key, &[class])?;
        let [found] = of_class[..] else {
            match of_class.len() {
                0 => continue,
                many => {
                    return Err(Failure::new(format!("{many} {word} keys are called {key}."))
                        .next("name one by its id: `strongroom key list`."));
                }
            }
        };
        let retired = token.attributes(person.access(), found, &[CKA_STRONGROOM_RETIRED])?;
        let stands_aside = retired.first() == Some(&Ok(Value::Bool(true)))
            || token.predecessor(person.access(), found)?.is_some();
        match only || stands_aside {
            true => handles.push(found),
            false => handles.extend(token.versions(person.access(), found)?),
        }
    }
    let (mut ids, mut labels) = (Vec::new(), Vec::new());
    for handle in &handles {
        let values = token.attributes(person.access(), *handle, &[CKA_LABEL, CKA_UNIQUE_ID])?;
        let id = values.last().and_then(|id| Id::named(id.as_ref().ok()?.bytes()?));
        ids.push(id.unwrap_or_default());
        let texts = values.iter().flatten().filter_map(Value::bytes).find(|text| !text.is_empty());
        labels.push(String::from_utf8_lossy(texts.unwrap_or_default()).into_owned());
    }
    Ok(Copies { handles, ids, labels })
}

/// Joins the distinct names, and appends the singular or plural verb.
fn listed(names: &[&String], [one, many]: [&str; 2]) -> String {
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

pub fn key(context: &mut Context, key: &str, KeyTo { to, only }: &KeyTo) -> Outcome {
    // Fails early if the token is behind a service.
    context.slot()?;
    let other = to.token(context)?;
    let person = context.anyone()?;
    let token = context.ready_token()?;
    let there = to.log_in(&other, &person)?;
    let failed = refused(key);
    let by_id = id_of(key).filter(|_| person.login.role == Role::Officer);
    let (results, ids, labels) = if let Some(id) = by_id {
        let ids = match only {
            true => vec![id],
            false => token.versions_of_record(person.access(), id).map_err(&failed)?,
        };
        let done = token.replicate_records(person.access(), &ids, &other, at(&there)).map_err(&failed)?;
        let labels = ids.iter().map(ToString::to_string).collect();
        (done, ids, labels)
    } else {
        let Copies { handles, ids, labels } = copies(context, &person, key, *only)?;
        if handles.is_empty() {
            return Err(Failure::new(format!("There is no key {key} that you can see."))
                .next("`strongroom key list` shows yours; an officer names a key by its id."));
        }
        (token.replicate(person.access(), &handles, &other, at(&there)).map_err(&failed)?, ids, labels)
    };
    let is_there = |(_, result): &(Id, &Taken)| matches!(result, Taken::Done | Taken::Same);
    let replicated: Vec<Id> = ids.into_iter().zip(&results).filter(is_there).map(|(id, _)| id).collect();
    let belongings = token.replicate_belongings(person.access(), &replicated, &other, at(&there));
    other.close();
    let belongings = belongings.map_err(|error| {
        Failure::new(format!("{key} was replicated, but not all of its public keys and certificates."))
            .because(format!("{} ({})", error.cause(), error.name()))
            .next("run the command again.")
    })?;
    let of = |wanted: Taken| {
        let all = labels.iter().zip(&results);
        all.filter(|(_, result)| **result == wanted).map(|(label, _)| label).collect::<Vec<_>>()
    };
    let (done, same) = (of(Taken::Done), of(Taken::Same));
    let stays = [of(Taken::Newer), of(Taken::Destroyed)].concat();
    let now = listed(&done, ["is", "are"]) + " there now";
    let before = listed(&same, ["was", "were"]) + " there already";
    let mut sentence = match (done.is_empty(), same.is_empty()) {
        (true, _) => before + ", unchanged.",
        (_, true) => now + ".",
        _ => format!("{now}; {before}."),
    };
    if !stays.is_empty() {
        sentence +=
            &format!("\n{} more recently at the clone, and not overwritten.", listed(&stays, ["was changed", "were changed"]));
    }
    let data = json!({
        "key": key, "replicated": done.len(), "same": same.len(), "newer": stays.len(), "versions": labels,
        "related": belongings.iter().map(belonging_json).collect::<Vec<_>>(),
    });
    Ok(belongings.iter().filter_map(belonging_sentence).fold(Answer::done(sentence, data), Answer::and))
}

fn class_name(belonging: &Belonging) -> &'static str {
    if belonging.class == CKO_CERTIFICATE { "certificate" } else { "public key" }
}

fn belonging_json(belonging: &Belonging) -> serde_json::Value {
    let outcome = match belonging.outcome {
        BelongingOutcome::Copied => "replicated",
        BelongingOutcome::Unchanged => "same",
        BelongingOutcome::NewerAtClone => "newer",
        BelongingOutcome::Refused => "refused",
        BelongingOutcome::Replaced => "deleted",
        BelongingOutcome::Renamed => "renamed",
    };
    let Belonging { id, label, .. } = belonging;
    json!({ "class": class_name(belonging), "label": label, "id": id.to_string(), "outcome": outcome })
}

fn belonging_sentence(belonging: &Belonging) -> Option<String> {
    let object = format!("{} {}", class_name(belonging), printable(&belonging.label));
    Some(match belonging.outcome {
        BelongingOutcome::Copied => format!("Copied the {object}."),
        BelongingOutcome::Unchanged => return None,
        BelongingOutcome::NewerAtClone => format!("Did not copy the {object}: the clone changed it later."),
        BelongingOutcome::Refused => format!(
            "Did not copy the {object}: it belongs to another user, who must exist at the clone. An officer can \
             replicate it by its id, {}.",
            belonging.id
        ),
        BelongingOutcome::Replaced => format!("Deleted the clone's {object}, which was renewed."),
        BelongingOutcome::Renamed => {
            format!("Renamed the clone's {object}, which belongs to a retired version.")
        }
    })
}
