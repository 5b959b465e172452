//! `strongroom expiring`: lists the certificates, keys and enrolments that expire within a given time. The exit code
//! shows whether any need renewal, for use in scheduled jobs.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, FailureText, Output, failure, format_timestamp};
use cryptoki_sys::*;
use serde::Serialize;
use serde_json::json;
use std::collections::HashSet;
use std::time::{Duration, SystemTime};
use strongroom_base::notices::queue_notice;
use strongroom_base::time::unix_seconds;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::{CKA_STRONGROOM_RETIRED, Value};
use strongroom_operations::certificate::expiry::{
    self, ExpiringItem, ExpiringKind, Lifetime, attribute_bytes_at,
};

/// The exit code if something needs renewing. 1 and 2 mean that the check itself failed.
const EXIT_EXPIRING: u8 = 3;

#[derive(clap::Args)]
pub(crate) struct Expiring {
    /// How far to look ahead, such as 14d or 12h. What has expired already is always listed.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_time)]
    within: LookaheadPeriod,
}

/// The parsed `--within` duration, and its original text for use in messages.
#[derive(Clone)]
struct LookaheadPeriod(Duration, String);

fn parse_time(text: &str) -> Result<LookaheadPeriod, &'static str> {
    let duration =
        humantime::parse_duration(text).map_err(|_| "expected a number with a unit, such as 30d or 12h")?;
    Ok(LookaheadPeriod(duration, text.to_owned()))
}

#[derive(Serialize)]
struct ExpiryRow {
    slot: u64,
    kind: ExpiringKind,
    name: String,
    /// `expiring`, `expired`, `unreadable` or `replaced`.
    state: &'static str,
    expires: String,
    when: String,
    id: String,
}

/// The results of checking all slots.
#[derive(Default)]
struct ScanResult {
    /// The items, each with its slot ID.
    items: Vec<(u64, ExpiringItem)>,
    /// The slots that were checked without a login, so that their private objects were not checked.
    without_login: Vec<String>,
    /// One error message for each slot that could not be checked.
    errors: Vec<String>,
}

impl Run for Expiring {
    fn run(&self, context: &mut Context) -> CommandResult {
        let (now, LookaheadPeriod(duration, within)) = (SystemTime::now(), &self.within);
        let ScanResult { mut items, without_login, errors } = scan(context, now)?;
        items.retain(|(_, item)| item.lifetime.end <= unix_seconds(now).saturating_add(duration.as_secs()));
        items.sort_by_key(|(slot, item)| (item.lifetime.end, *slot, item.name.clone()));
        let due = items.iter().filter(|(_, item)| !item.is_replaced).count();
        let has_unreadable = items.iter().any(|(_, item)| item.lifetime == Lifetime::UNREADABLE);
        let or_unreadable = if has_unreadable { ", or cannot be read" } else { "" };
        let unchecked = (!without_login.is_empty()).then(|| {
            format!(
                "Private objects were not checked in slot {}: that needs --slot and --user.",
                without_login.join(", ")
            )
        });
        if items.is_empty() && errors.is_empty() {
            let output = Output::message(format!("Nothing expires within {within}."), json!({ "items": [] }));
            return Ok(unchecked.into_iter().fold(output, Output::append_line));
        }
        unchecked.into_iter().for_each(queue_notice);
        let output = Output::rows(
            "items",
            items.into_iter().map(|(slot, item)| build_expiry_row(slot, item, now)).collect(),
        );
        let count = match due {
            _ if !errors.is_empty() => {
                let failure = Failure::new("The list is incomplete: a slot could not be checked.");
                return Err(errors.iter().fold(failure, Failure::because).with_output(output));
            }
            0 => return Ok(output),
            1 => "1 item has expired or expires".to_owned(),
            _ => format!("{due} items have expired or expire"),
        };
        Err(failure!("{count} within {within}{or_unreadable}.")
            .hint(
                "renew a certificate with `strongroom certificate request KEY`, extend a key with `strongroom key \
                 set-validity`, extend a client with `client renew`, and replace an expiring file for etcd.",
            )
            .code(EXIT_EXPIRING)
            .with_output(output))
    }
}

fn build_expiry_row(
    slot: u64,
    ExpiringItem { kind, name, id, lifetime, is_replaced }: ExpiringItem,
    now: SystemTime,
) -> ExpiryRow {
    let state = match (is_replaced, lifetime.has_expired(now)) {
        (true, _) => "replaced",
        _ if lifetime == Lifetime::UNREADABLE => "unreadable",
        (false, true) => "expired",
        (false, false) => "expiring",
    };
    ExpiryRow {
        slot,
        kind,
        name,
        state,
        expires: if lifetime == Lifetime::UNREADABLE {
            String::new()
        } else {
            format_timestamp(lifetime.end)
        },
        when: lifetime.format_relative_expiry(now),
        id,
    }
}

/// Returns the slot named by `--slot`, or else all slots that have a token.
fn slots(context: &mut Context) -> Result<Vec<u64>, Failure> {
    if let Some(slot) = context.options.slot {
        return Ok(vec![slot]);
    }
    let mut slots: Vec<_> = context.config()?.remote.iter().map(|slot| slot.id).collect();
    #[cfg(unix)]
    for id in context.config()?.slots.iter().map(|slot| slot.id).collect::<Vec<_>>() {
        if context.library()?.token(id)?.file_exists() {
            slots.push(id);
        }
    }
    slots.sort_unstable();
    // If no slot has a token, check the default slot anyway, so that the user gets the standard "no token yet" error.
    Ok(if slots.is_empty() { vec![context.slot_id()] } else { slots })
}

fn scan(context: &mut Context, now: SystemTime) -> Result<ScanResult, Failure> {
    let (slots, original_slot, selected) = (slots(context)?, context.options.slot, context.slot_id());
    let mut scan = ScanResult::default();
    for &slot in &slots {
        let mut items = Vec::new();
        context.options.slot = Some(slot);
        // Use the password only for the selected slot. On other tokens it would count as a failed login.
        let checked = collect_slot_items(context, slot == selected, now, &mut items);
        context.options.slot = original_slot;
        let is_locked_out =
            items.iter().any(|item| item.kind == ExpiringKind::Enrolment && item.lifetime.has_expired(now));
        match checked {
            Ok(true) => {}
            Ok(false) => scan.without_login.push(slot.to_string()),
            // The slot is unreachable because this client's TLS certificate has expired. The output already lists that
            // expiry, so print a notice instead of failing.
            Err(failure) if is_locked_out => {
                failure.log();
                queue_notice(format!("{}.", failure.message_and_advice().0))
            }
            Err(failure) if slots.len() == 1 && items.is_empty() => return Err(failure),
            Err(failure) => scan.errors.push(format!("Slot {slot}: {}", failure.to_single_line())),
        }
        scan.items.extend(items.into_iter().map(|item| (slot, item)));
    }
    Ok(scan)
}

/// Adds every item with an expiry date in the current slot to `items`, and returns whether a user is logged in to that
/// slot. Logs in only if `may_log_in` is set and a user or password was supplied.
fn collect_slot_items(
    context: &mut Context,
    may_log_in: bool,
    now: SystemTime,
    items: &mut Vec<ExpiringItem>,
) -> Result<bool, Failure> {
    match context.remote_slot()? {
        Some(slot) => {
            items.extend(expiry::read_enrolment_expiry(&slot, context.session().ok().as_deref(), now)?)
        }
        #[cfg(unix)]
        None => {
            let token = context.require_ready_token()?;
            items.extend(list_expiring_clients(token, now)?);
            items.extend(expiry::list_etcd_certificates(token.config()));
        }
        #[cfg(windows)]
        None => {}
    }
    let session = if may_log_in { context.find(|_| Ok(()))?.0 } else { context.session()? };
    let retired_keys = collect_expiring_keys(&session, items)?;
    items.extend(expiry::list_certificates(&session, &retired_keys, now)?);
    // A login by this command needs no round trip to confirm it.
    Ok(may_log_in && context.password.is_some() || session.current_user()?.is_some())
}

/// Adds the keys that have a `CKA_END_DATE` to `items`, with one item per key pair. Returns the SubjectPublicKeyInfo of
/// each key version that was retired by rotation.
fn collect_expiring_keys(session: &Session, items: &mut Vec<ExpiringItem>) -> Result<Vec<Vec<u8>>, Failure> {
    let attributes = [CKA_LABEL, CKA_UNIQUE_ID, CKA_PUBLIC_KEY_INFO, CKA_END_DATE, CKA_STRONGROOM_RETIRED];
    let (mut retired, mut private_keys) = (Vec::new(), HashSet::new());
    for class in [CKO_SECRET_KEY, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY] {
        for key in session.list([(CKA_CLASS, Value::Ulong(class))], attributes, usize::MAX)?.0 {
            let (info, is_replaced) =
                (attribute_bytes_at(&key, 2).to_vec(), key.get(4) == Some(&Ok(Value::Bool(true))));
            if is_replaced && !info.is_empty() {
                retired.push(info.clone());
            }
            let Some(Ok(Value::Date(Some(day)))) = key.get(3) else { continue };
            let Some(lifetime) = Lifetime::from_end_date(day) else { continue };
            let identity = (info, *day);
            if class == CKO_PUBLIC_KEY && private_keys.contains(&identity) {
                continue;
            }
            if class == CKO_PRIVATE_KEY {
                private_keys.insert(identity);
            }
            let [name, id] =
                [0, 1].map(|at| String::from_utf8_lossy(attribute_bytes_at(&key, at)).into_owned());
            items.push(ExpiringItem { kind: ExpiringKind::Key, name, id, lifetime, is_replaced });
        }
    }
    Ok(retired)
}

/// Returns an expiry item for each pending client invitation, and for each remote client whose access is going to end.
#[cfg(unix)]
pub(crate) fn list_expiring_clients(
    token: &strongroom_token::Token,
    now: SystemTime,
) -> Result<Vec<ExpiringItem>, strongroom_base::error::Error> {
    let items = token.intact_clients()?.into_iter().filter_map(|client| {
        let (kind, end) = match client.invited_until {
            Some(end) => (ExpiringKind::Invitation, end),
            None => (ExpiringKind::Client, client.enrolment().end_of_access(unix_seconds(now))?),
        };
        Some(expiry::build_item(kind, client.name, Lifetime { start: 0, end }))
    });
    Ok(items.collect())
}
