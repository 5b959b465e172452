//! The editor of the configuration file. It keeps comments, the encoding and all other settings, and leaves a text that
//! needs no change as it is.

use std::path::Path;
use strongroom_model::config::{Address, RemoteSlot};
use toml_edit::{DocumentMut, InlineTable, Item, Table, TableLike, Value};

/// The options of an etcd that the operator runs, which `managed = true` excludes.
const EXTERNAL_OPTIONS: [&str; 7] =
    ["endpoints", "ca", "certificate", "key", "user", "password_file", "max_request_bytes"];

/// The values to set. `None` leaves an option as it is.
#[derive(Default)]
pub struct Changes {
    pub slot: u64,
    /// Whether slot 0, which a file without slots implies, must be written out before another slot is added.
    pub keeps_default_slot: bool,
    pub path: Option<String>,
    pub socket: Option<String>,
    pub listen: Option<String>,
    pub sets_dual_stack: bool,
    pub advertise: Option<String>,
    pub etcd: Option<String>,
    pub prefix: Option<String>,
    pub allows_unconfined_etcd: bool,
}

/// Returns the index and the table of the slot with this ID.
fn find_slot(document: &DocumentMut, id: u64) -> Option<(usize, &Item)> {
    let slots = document.get("slot")?;
    (0..).map_while(|index| Some((index, slots.get(index)?))).find(|(index, slot)| {
        slot.get("id").and_then(Item::as_integer).map_or(*index as u64, i64::cast_unsigned) == id
    })
}

pub fn has_token_path(text: &str, slot: u64) -> bool {
    text.parse()
        .is_ok_and(|document| find_slot(&document, slot).is_some_and(|(_, slot)| slot.get("path").is_some()))
}

pub fn has_cluster(text: &str, slot: u64) -> bool {
    text.parse().is_ok_and(|document| {
        find_slot(&document, slot).is_some_and(|(_, slot)| slot.get("cluster").is_some())
    })
}

/// Returns the prefix that a slot's cluster has in etcd, if the text sets it.
pub fn find_prefix(text: &str, slot: u64) -> Option<String> {
    let document = text.parse().ok()?;
    Some(find_slot(&document, slot)?.1.get("cluster")?.get("prefix")?.as_str()?.to_owned())
}

pub fn has_socket(text: &str) -> bool {
    let has_socket =
        |document: DocumentMut| document.get("service").is_some_and(|table| table.get("socket").is_some());
    text.parse().is_ok_and(has_socket)
}

/// Applies the changes to a valid configuration whose lines end in LF. Returns `None` if a slot must be added to a list
/// of inline tables.
pub fn apply(text: &str, changes: &Changes) -> Option<String> {
    let mut document: DocumentMut = append_missing_tables(text, changes)?.parse().ok()?;
    let before = document.to_string();
    let service = document.get_mut("service")?.as_table_like_mut()?;
    for (key, value) in
        [("listen", &changes.listen), ("advertise", &changes.advertise), ("socket", &changes.socket)]
    {
        value.iter().for_each(|value| set(service, key, value.into()));
    }
    if changes.sets_dual_stack {
        set(service, "dual_stack", true.into());
    }
    let index = find_slot(&document, changes.slot)?.0;
    let slot = document.get_mut("slot")?.get_mut(index)?;
    let empty =
        if slot.is_table() { Item::Table(Table::new()) } else { Item::Value(InlineTable::new().into()) };
    let slot = slot.as_table_like_mut()?;
    changes.path.iter().for_each(|path| set(slot, "path", path.into()));
    let cluster = slot.entry("cluster").or_insert(empty);
    make_managed(cluster)?;
    let cluster = cluster.as_table_like_mut()?;
    changes.etcd.iter().for_each(|program| set(cluster, "etcd", program.into()));
    changes.prefix.iter().for_each(|prefix| set(cluster, "prefix", prefix.into()));
    if changes.allows_unconfined_etcd {
        set(cluster, "confine_etcd", false.into());
    }
    // A new table always gets a value, so an unchanged document means an unchanged text.
    Some(Some(document.to_string()).filter(|after| *after != before).unwrap_or_else(|| text.to_owned()))
}

/// Appends the headers of missing tables as text. The editor would put them before the comments at the end of the file,
/// and an option that is commented out there would end up in another table.
fn append_missing_tables(text: &str, changes: &Changes) -> Option<String> {
    let document: DocumentMut = text.parse().ok()?;
    let mut headers = Vec::new();
    match find_slot(&document, changes.slot) {
        None => {
            let keeps = changes.keeps_default_slot.then(|| "[[slot]]\nid = 0".to_owned());
            headers.extend(keeps.into_iter().chain([format!("[[slot]]\nid = {}", changes.slot)]));
            headers.push("[slot.cluster]".into());
        }
        Some((index, slot)) => {
            let is_last = document.get("slot")?.get(index + 1).is_none();
            if is_last && slot.is_table() && slot.get("cluster").is_none() {
                headers.push("[slot.cluster]".into());
            }
        }
    }
    if document.get("service").is_none_or(|service| {
        service.as_table().is_some_and(|table| table.is_implicit() && !table.is_dotted())
    }) {
        headers.push("[service]".into());
    }
    Some(headers.iter().fold(text.to_owned(), |text, header| match &*text {
        "" => format!("{header}\n"),
        _ => format!("{}\n\n{header}\n", text.trim_end_matches('\n')),
    }))
}

/// Sets an option, and keeps the comments around it.
fn set(table: &mut dyn TableLike, key: &str, mut value: Value) {
    let Some(present) = table.get_mut(key).and_then(Item::as_value_mut) else {
        table.insert(key, Item::Value(value));
        return;
    };
    // An equal string keeps its kind of quotes.
    if !value.is_str() || present.as_str() != value.as_str() {
        value.decor_mut().clone_from(present.decor());
        *present = value;
    }
}

/// Sets `managed = true`. The options of an external etcd become comments above it, if it has a line of its own.
fn make_managed(cluster: &mut Item) -> Option<()> {
    let has_lines = cluster.as_table().is_some_and(|table| !table.is_dotted());
    let cluster = cluster.as_table_like_mut()?;
    let mut comments = String::new();
    for name in EXTERNAL_OPTIONS {
        let above = cluster.key(name).and_then(|key| key.leaf_decor().prefix()?.as_str()).map(str::to_owned);
        if let Some(value) = cluster.remove(name) {
            comments += &above.unwrap_or_default();
            comments += &format!("# {name} ={}\n", value.to_string().replace('\n', "\n# "));
        }
    }
    set(cluster, "managed", true.into());
    if has_lines && !comments.is_empty() {
        let mut key = cluster.key_mut("managed")?;
        comments += key.leaf_decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default();
        key.leaf_decor_mut().set_prefix(comments);
    }
    Some(())
}

/// Formats addresses as the value of `service`.
pub fn format_service(hosts: &[Address]) -> String {
    let listed: Vec<String> = hosts.iter().map(|host| format!("{:?}", host.with_scheme())).collect();
    format!("[{}]", listed.join(", "))
}

pub fn format_slot_section(slot: &RemoteSlot, keeps_default_slot: bool) -> String {
    let name = slot.identity.as_deref().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    let mut text = if keeps_default_slot { "\n[[slot]]\nid = 0\n" } else { "" }.to_owned();
    text += &format!(
        "\n[[slot]]\nid = {}\nservice = {}\nservice_identity = {name:?}\n",
        slot.id,
        format_service(&slot.service)
    );
    if slot.service_slot != 0 {
        text += &format!("service_slot = {}\n", slot.service_slot);
    }
    text
}

/// Encodes text with the encoding and line endings of a file's existing content.
pub fn encode_like_file(content: &[u8], text: &str) -> Vec<u8> {
    let text = if content.contains(&b'\r') { text.replace('\n', "\r\n") } else { text.to_owned() };
    match content {
        [0xff, 0xfe, ..] | [(1..), 0, ..] => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        [0xfe, 0xff, ..] | [0, ..] => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => text.into_bytes(),
    }
}

/// Makes a configured slot name the hosts and the slot of `wanted`.
pub fn set_service(text: &str, wanted: &RemoteSlot) -> Option<String> {
    let mut document: DocumentMut = text.replace("\r\n", "\n").parse().ok()?;
    let index = find_slot(&document, wanted.id)?.0;
    let slot = document.get_mut("slot")?.get_mut(index)?.as_table_like_mut()?;
    set(slot, "service", format_service(&wanted.service).parse().ok()?);
    if wanted.service_slot != 0 || slot.contains_key("service_slot") {
        set(slot, "service_slot", wanted.service_slot.cast_signed().into());
    }
    Some(document.to_string())
}

/// Like [`encode_like_file`], for a text that replaces the whole content, and so keeps its byte order mark.
pub fn encode_replacement(content: &[u8], text: &str) -> Vec<u8> {
    let marks: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
    let mark = marks.into_iter().find(|mark| content.starts_with(mark)).unwrap_or_default();
    [mark, &encode_like_file(content, text)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use strongroom_model::config::Config;

    fn changes(slot: u64) -> Changes {
        Changes { slot, listen: Some("0.0.0.0:9466".into()), ..Changes::default() }
    }

    #[test]
    fn every_spelling_gets_the_cluster_and_keeps_the_rest() {
        let external = "endpoints = [\n  'https://a:1', # first\n]\n# The CA\nca = 'c' # old\ncertificate = 'c'\nkey = 'k'\n";
        for (slot, text) in [
            (0, ""),
            (0, "# only\n# comments"),
            (0, "log = 'stderr'\n[[slot]] # mine\npath = 'a.db'\n[slot.kdf]\npasses = 1\n# memory_kib = 1\n"),
            (0, "[[slot]]\npath = 'a.db'\n[slot.seal]\npassphrase_file = 'p'\n[[slot]]\npath = 'b.db'\n"),
            (0, "[[slot]]\nid = 4\npath = 'a.db'\n[service]\nlisten = '[::]:1' # port\n[[slot]]\nid = 0\n"),
            (7, "[[slot]]\nservice = 'unix:/s'\n[[service.client]]\naccount = 'www'\n"),
            (1, "slot = [{ path = 'a.db' }, { path = 'b.db' }]\nservice = { connections = 5 }\n"),
            (0, "service.connections = 5\n[[slot]]\ncluster.managed = true\n"),
            (0, &format!("[[slot]]\n[slot.cluster]\n{external}prefix = 'p/'\n[[slot]]\n")),
            (
                0,
                "[[slot]]\ncluster = { endpoints = ['https://a:1'], ca = 'c', certificate = 'c', key = 'k' }\n",
            ),
        ] {
            let edited = apply(text, &changes(slot)).unwrap();
            let [before, after] =
                [text, &edited].map(|text| Config::parse(text, Path::new("/c/c.toml")).expect(text));
            assert!(
                after.slots.iter().all(|one| one.managed_etcd().is_some() == (one.id == slot)),
                "{edited}"
            );
            assert!(after.slots.iter().any(|one| one.id == slot), "{edited}");
            assert_eq!(after.service.listen, "0.0.0.0:9466".parse().ok(), "{edited}");
            assert_eq!((&after.remote, &after.service.clients), (&before.remote, &before.service.clients));
            for old in &before.slots {
                let new = after.slots.iter().find(|new| new.id == old.id).unwrap();
                assert_eq!((&new.path, &new.seal, new.kdf), (&old.path, &old.seal, old.kdf), "{edited}");
            }
            for (_, comment) in text.lines().filter_map(|line| line.split_once('#')) {
                assert!(edited.contains(&format!("#{comment}")), "{edited}");
            }
            assert_eq!(apply(&edited, &changes(slot)).unwrap(), edited);
        }
    }

    #[test]
    fn new_tables_follow_the_last_comment() {
        let expected = "# log = 'stderr'\n\n[[slot]]\nid = 0\n\n[slot.cluster]\nmanaged = true\n\n[service]\n\
                        listen = \"0.0.0.0:9466\"\n";
        assert_eq!(apply("# log = 'stderr'\n", &changes(0)).unwrap(), expected);
    }
}
