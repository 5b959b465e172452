//! Formats audit entries for a terminal. Everything in an entry is untrusted.

use strongroom_base::text::escape_json;
use strongroom_model::approval::abridge_audit_detail;
use strongroom_model::audit::{AuditEntry, AuditPrincipal};

/// Formats an entry without a newline. `line` is its stored form.
pub(super) fn format_entry(entry: &AuditEntry, line: &[u8], json: bool) -> String {
    if json {
        // Escape the JSON line when printing it, because earlier releases stored audit entries unescaped.
        return escape_json(&String::from_utf8_lossy(line)).into_owned();
    }
    // An attacker controls the program name and the user name of a failed login. Escape spaces and `=` so that these
    // names cannot add fake `name=value` fields to the output line.
    let word = |text: &str| escape_untrusted(text).replace(' ', "\\u{20}").replace('=', "\\u{3d}");
    let who =
        |person: &Option<AuditPrincipal>| person.as_ref().map_or("-".to_owned(), |person| word(&person.name));
    let process = &entry.process;
    let (program, origin) = match &process.client {
        Some(client) => (client, process.program.clone()),
        None => (&process.program, process.pid.to_string()),
    };
    let mut text = format!(
        "{:>6}  {}  {:<17} {:<12} {}[{}]",
        entry.sequence,
        escape_untrusted(&entry.time),
        escape_untrusted(&entry.event),
        who(&entry.actor),
        escape_untrusted(program).replace('=', "\\u{3d}"),
        escape_untrusted(&origin)
    );
    if entry.user.is_some() {
        text += &format!("  user={}", who(&entry.user));
    }
    for object in &entry.objects {
        text += &format!("  object={}", escape_untrusted(object));
    }
    for (name, value) in entry.details.iter().filter(|(name, _)| !matches!(&***name, "signature" | "key")) {
        let abridged = abridge_audit_detail(name, value);
        text +=
            &format!("  {}={}", escape_untrusted(name), escape_untrusted(abridged.as_ref().unwrap_or(value)));
    }
    text
}

/// Escapes untrusted text, so that it cannot move the terminal's cursor or change the text direction.
pub(super) fn escape_untrusted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || (c.is_ascii() && !c.is_ascii_control()) || c == '…';
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if plain(c) { shown.push(c) } else { shown.extend(c.escape_unicode()) }
    }
    shown
}
