//! `strongroom expiring`: everything of a slot that expires within a given time, with an exit code for timers.

use crate::Run;
use crate::certificate::expiry::{self, Item, Kind, Lifetime, field, unix_seconds};
use crate::context::Context;
use crate::output::{Answer, Failure, Outcome, moment, notice};
use cryptoki_sys::*;
use serde::Serialize;
use std::time::{Duration, SystemTime};
use strongroom::object::Value;
use strongroom::object::attribute::CKA_STRONGROOM_RETIRED;
use strongroom::service::command::Session;

/// The exit code if something needs renewing. 1 and 2 mean that the check itself failed.
const EXIT_EXPIRING: u8 = 3;

#[derive(clap::Args)]
pub struct Expiring {
    /// How far to look ahead, such as 14d or 12h. What has expired already is always listed.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_time)]
    within: Duration,
}

fn parse_time(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "write a number with a unit, such as 30d or 12h")
}

#[derive(Serialize)]
struct Row {
    kind: Kind,
    name: String,
    /// `expiring`, `expired` or `replaced`.
    state: &'static str,
    expires: String,
    when: String,
    id: String,
}

impl Run for Expiring {
    fn run(&self, context: &mut Context) -> Outcome {
        let now = SystemTime::now();
        let (mut items, is_logged_in) = collect(context, now)?;
        let horizon = unix_seconds(now).saturating_add(self.within.as_secs());
        items.retain(|item| item.lifetime.end <= horizon);
        items.sort_by(|one, other| (one.lifetime.end, &one.name).cmp(&(other.lifetime.end, &other.name)));
        let due = items.iter().filter(|item| !item.is_replaced).count();
        let within = humantime::format_duration(self.within);
        let within = match (self.within.as_secs() / 86_400, self.within.as_secs() % 86_400) {
            (days @ 2.., 0) => format!("{days} days"),
            _ => within.to_string(),
        };
        let unchecked = "Private objects were not checked: that needs their user's login (--user).";
        if items.is_empty() {
            let answer =
                Answer::done(format!("Nothing expires within {within}."), serde_json::json!({ "items": [] }));
            return Ok(if is_logged_in { answer } else { answer.and(unchecked) });
        }
        if !is_logged_in {
            notice(unchecked.into());
        }
        let answer = Answer::rows("items", items.into_iter().map(|item| row(item, now)).collect());
        let count = match due {
            0 => return Ok(answer),
            1 => "1 item has expired or expires".to_owned(),
            _ => format!("{due} items have expired or expire"),
        };
        Err(Failure::new(format!("{count} within {within}."))
            .next(
                "renew a certificate with `strongroom certificate request KEY`, extend a key with `strongroom key \
                 set-validity`, and invite a client again with `serve enroll` on a host.",
            )
            .code(EXIT_EXPIRING)
            .showing(answer))
    }
}

fn row(Item { kind, name, id, lifetime, is_replaced }: Item, now: SystemTime) -> Row {
    let state = match (is_replaced, lifetime.has_ended(now)) {
        (true, _) => "replaced",
        (false, true) => "expired",
        (false, false) => "expiring",
    };
    Row { kind, name, state, expires: moment(lifetime.end), when: lifetime.relative_end(now), id }
}

/// Everything with an end date, and whether somebody was logged in. Logs in only if a user or a password is given.
fn collect(context: &mut Context, now: SystemTime) -> Result<(Vec<Item>, bool), Failure> {
    let mut items = Vec::new();
    match context.remote_slot()? {
        Some(slot) => items.extend(expiry::enrolment(&slot)?),
        #[cfg(unix)]
        None => items.extend(expiry::clients(context.ready_token()?)?),
        #[cfg(windows)]
        None => {}
    }
    let is_locked_out = items.iter().any(|item| item.kind == Kind::Enrolment && item.lifetime.has_ended(now));
    let session = match context.find(|_| Ok(())) {
        Ok((session, ())) => session,
        Err(failure) if is_locked_out => {
            notice(format!("The token was not checked. {}.", failure.words().0));
            return Ok((items, true));
        }
        Err(failure) => return Err(failure),
    };
    let retired_keys = add_keys(&session, &mut items)?;
    items.extend(expiry::list_certificates(&session, &retired_keys, now)?);
    Ok((items, session.logged_in()?.is_some()))
}

/// Adds the keys that have an end date; a pair counts once. Returns the SubjectPublicKeyInfo of each retired key.
fn add_keys(session: &Session, items: &mut Vec<Item>) -> Result<Vec<Vec<u8>>, Failure> {
    let attributes = [CKA_LABEL, CKA_UNIQUE_ID, CKA_PUBLIC_KEY_INFO, CKA_END_DATE, CKA_STRONGROOM_RETIRED];
    let (mut retired, mut private_halves) = (Vec::new(), std::collections::HashSet::new());
    for class in [CKO_SECRET_KEY, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY] {
        for key in session.list([(CKA_CLASS, Value::Ulong(class))], attributes, usize::MAX)?.0 {
            let (info, is_replaced) = (field(&key, 2).to_vec(), key.get(4) == Some(&Ok(Value::Bool(true))));
            if is_replaced && !info.is_empty() {
                retired.push(info.clone());
            }
            let Some(Ok(Value::Date(Some(day)))) = key.get(3) else { continue };
            let Some(lifetime) = Lifetime::until_day(day) else { continue };
            let half = (info, *day);
            if class == CKO_PUBLIC_KEY && private_halves.contains(&half) {
                continue;
            }
            if class == CKO_PRIVATE_KEY {
                private_halves.insert(half);
            }
            let [name, id] = [0, 1].map(|at| String::from_utf8_lossy(field(&key, at)).into_owned());
            items.push(Item { kind: Kind::Key, name, id, lifetime, is_replaced });
        }
    }
    Ok(retired)
}
