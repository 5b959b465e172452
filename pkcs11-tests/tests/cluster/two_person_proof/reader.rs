//! An independent reader of token files, backups and etcd's values, written from docs/specification/file-format.md. It shares only the
//! cryptographic primitives with the product, and panics on anything that it cannot decrypt.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use strongroom_base::format::from_hex;
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::hash::KeyedHmac;
use strongroom_crypto::{Hash, Secret, argon2id, derive, hpke};

pub type Bytes = Vec<u8>;

const HEADER_LENGTH: usize = 65;
const DOUBLE_ENCRYPTION: u32 = 1 << 19;

/// Everything that root, the holder of the recovery key and etcd's operator can collect about one token.
#[derive(Default)]
pub struct Evidence {
    token: Bytes,
    root: Bytes,
    epochs: BTreeMap<u32, Bytes>,
    /// Every version of every record, with the kinds of place where it was found.
    records: BTreeMap<Record, BTreeSet<&'static str>>,
    /// Every file and value as it is stored, and everything that was decrypted.
    pub readable: Vec<Bytes>,
    /// Every key that was recovered.
    pub keys: BTreeSet<Bytes>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    header: Bytes,
    body: Bytes,
    /// Each holder, with their wrapped copy of the data key.
    data_keys: Vec<(Bytes, Bytes)>,
}

/// A field list: each field's value by its number.
pub struct Fields(BTreeMap<u64, Bytes>);

struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, length: usize) -> &'a [u8] {
        self.0.split_off(..length).expect("more bytes")
    }

    fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.take(4).try_into().expect("four bytes"))
    }

    fn length_prefixed(&mut self) -> &'a [u8] {
        let length = self.u32();
        self.take(length as usize)
    }
}

impl Fields {
    pub fn parse(bytes: &[u8]) -> Fields {
        let mut from = Cursor(bytes);
        let field = |from: &mut Cursor<'_>| {
            let (number, _tag) = (from.take(8).try_into().expect("eight bytes"), from.take(1));
            (u64::from_le_bytes(number), from.length_prefixed().to_vec())
        };
        Fields((0..from.u32()).map(|_| field(&mut from)).collect())
    }

    /// Returns a field's value, which is empty if the field is absent.
    pub fn bytes(&self, number: u64) -> &[u8] {
        self.0.get(&number).map_or(&[], Vec::as_slice)
    }

    pub fn number(&self, number: u64) -> u64 {
        u64::from_le_bytes(self.bytes(number).try_into().expect("a number"))
    }

    pub fn list(&self, number: u64) -> Vec<Bytes> {
        Fields::parse(self.bytes(number)).0.into_values().collect()
    }
}

pub fn open_gcm(key: &[u8], nonce: &[u8], associated: &[u8], sealed: &[u8]) -> Option<Bytes> {
    let mut plain = vec![0; sealed.len().checked_sub(16)?];
    GcmKey::new(&Secret::from(key)).ok()?.open(nonce, associated, 16, sealed, &mut plain).ok()?;
    Some(plain)
}

pub fn open_hpke(private: &[u8], info: &str, associated: &[u8], sealed: &[u8]) -> Option<Bytes> {
    hpke::open(&Secret::from(private), info.as_bytes(), associated, sealed).ok().map(|plain| plain.to_vec())
}

pub fn hkdf(secret: &[u8], salt: &[u8], info: &str) -> Bytes {
    derive::hkdf_sha256(salt, secret, info.as_bytes(), 32).to_vec()
}

pub fn argon2(password: &[u8], salt: &[u8], memory_kib: u64, passes: u64) -> Bytes {
    let salt = salt.try_into().expect("a salt");
    argon2id::derive(password, salt, memory_kib as u32, passes as u32).expect("Argon2id").to_vec()
}

/// Reverses `Wrap`.
fn unwrap(key: &[u8], associated: &[u8], wrapped: &[u8]) -> Option<Bytes> {
    let (nonce, sealed) = wrapped.split_at_checked(12)?;
    open_gcm(key, nonce, associated, sealed)
}

/// Reverses `Encrypt`.
fn decrypt(base: &[u8], associated: &[u8], encrypted: &[u8]) -> Option<Bytes> {
    let (salt, sealed) = encrypted.split_at_checked(16)?;
    open_gcm(&KeyedHmac::new(base).sha256(&[b"record", salt]), &[0; 12], associated, sealed)
}

/// Returns the first line of a key file that is not a comment.
fn read_key_line(path: &Path) -> String {
    let text = std::fs::read_to_string(path).expect("a key file");
    text.lines().find(|line| !line.is_empty() && !line.starts_with('#')).expect("a key").to_owned()
}

impl Record {
    fn parse(serialised: &[u8]) -> Record {
        let mut from = Cursor(serialised);
        let (header, body) = (from.take(HEADER_LENGTH).to_vec(), from.length_prefixed().to_vec());
        let data_keys =
            (0..from.u32()).map(|_| (from.take(16).to_vec(), from.length_prefixed().to_vec())).collect();
        Record { header, body, data_keys }
    }

    fn kind(&self) -> u8 {
        self.header[0]
    }

    fn id(&self) -> &[u8] {
        &self.header[1..17]
    }

    fn epoch(&self) -> u32 {
        Cursor(&self.header[25..]).u32()
    }

    fn is_encrypted_twice(&self) -> bool {
        Cursor(&self.header[61..]).u32() & DOUBLE_ENCRYPTION != 0
    }
}

impl Evidence {
    /// Reads a token file with its seal key, and every other file of its directory as it is.
    pub fn add_token_file(&mut self, path: &Path) {
        let directory =
            std::fs::read_dir(path.parent().expect("a directory")).expect("the token's directory");
        self.readable.extend(directory.flatten().filter_map(|entry| std::fs::read(entry.path()).ok()));
        let file = rusqlite::Connection::open_with_flags(path, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY);
        let file = file.expect("open the token file");
        file.execute_batch("BEGIN").expect("a snapshot");
        let meta: BTreeMap<String, Bytes> =
            select(&file, "SELECT name, value FROM meta").into_iter().collect();
        self.token = meta["token"].clone();

        let seal_key = from_hex(&read_key_line(&path.with_extension("seal"))).expect("hex digits");
        let slot = &meta["seal-1"];
        let wrapping_key = hkdf(&seal_key, &slot[18..34], "strongroom key file");
        let file_key = unwrap(&wrapping_key, &[&self.token, &slot[..42]].concat(), &slot[42..102])
            .expect("the file key");
        let ring_key = hkdf(&file_key, &self.token, "strongroom key ring");
        self.add_key_ring(
            &decrypt(&ring_key, &[&self.token, &b"ring"[..]].concat(), &meta["ring"]).expect("the ring"),
        );
        self.keys.extend([seal_key, wrapping_key, file_key, ring_key]);

        for (row, label) in [("appliance", "appliance identity"), ("requests", "requests")] {
            let plain =
                meta.get(row).map(|value| unwrap(&self.derived(label), &self.token, value).expect(row));
            self.readable.extend(plain);
        }
        for (sequence, body) in select::<i64>(&file, "SELECT sequence, body FROM audit") {
            self.add_audit_entry(&sequence.to_le_bytes(), &body);
        }
        for record in select_records(&file) {
            self.records.entry(record).or_default().insert("file");
        }
    }

    pub fn add_backup(&mut self, path: &Path, recovery_key_file: &Path) {
        let file = std::fs::read(path).expect("a backup");
        let mut from = Cursor(&file["strongroom backup 2\n".len()..file.len() - 32]);
        let header: Value = serde_json::from_slice(from.length_prefixed()).expect("the backup's header");
        let digest = Hash::Sha256.digest(&file[..file.len() - 32 - from.0.len()]);

        let line = read_key_line(recovery_key_file);
        let private =
            from_hex(line.strip_prefix("strongroom-recovery-secret-").expect("a recovery key")).expect("hex");
        let sealed =
            from_hex(header["recipients"][0]["key"].as_str().expect("a recipient")).expect("hex digits");
        let backup_key =
            open_hpke(&private[..32], "strongroom backup key", &self.token, &sealed).expect("its key");
        let stream_key = hkdf(&backup_key, &digest, "strongroom backup stream");
        let chunks: Vec<_> = from.0.chunks((64 << 10) + 16).collect();
        let open_chunk = |(number, chunk): (usize, &&[u8])| {
            let nonce =
                [&[0; 3][..], &(number as u64).to_be_bytes(), &[u8::from(number + 1 == chunks.len())]]
                    .concat();
            open_gcm(&stream_key, &nonce, &digest, chunk).expect("a chunk")
        };
        let plain: Bytes = chunks.iter().enumerate().flat_map(open_chunk).collect();

        let mut rows = Cursor(&plain);
        while !rows.0.is_empty() {
            match (rows.take(1)[0], rows.length_prefixed()) {
                (4, identity) => self.add_key_ring(Cursor(&identity[16..]).length_prefixed()),
                (2, record) => drop(self.records.entry(Record::parse(record)).or_default().insert("backup")),
                (3, entry) => self.add_audit_entry(&entry[..8], &entry[8..]),
                (tag, _) => panic!("a backup has a row with the unknown tag {tag}"),
            }
        }
        self.keys.extend([backup_key, stream_key]);
        self.readable.extend([file, plain]);
    }

    /// Reads a value that etcd has, or once had, under this key. A token file must have been read before.
    pub fn add_etcd_value(&mut self, name: &str, value: Bytes) {
        let is_record = ["/m/", "/e/", "/r/"].iter().any(|part| name.contains(part));
        if is_record || name.contains("/status/") {
            let (tail, associated) = (&value[16 + 64..], [&self.token, name.as_bytes()].concat());
            let keys = self
                .epochs
                .values()
                .chain([&self.root])
                .map(|one| hkdf(one, &self.token, "strongroom cluster"));
            // From epoch 2 on, the epoch's number comes first.
            let mut opened = keys.filter_map(|key| {
                decrypt(&key, &associated, tail).or(decrypt(&key, &associated, &tail[4..]))
            });
            let plain = opened.next().unwrap_or_else(|| panic!("{name} does not decrypt"));
            if is_record {
                self.records.entry(Record::parse(&plain[1..])).or_default().insert("etcd");
            }
            self.readable.push(plain);
        }
        self.readable.push(value);
    }

    /// Decrypts every version of every record. Returns the private objects, each with the kinds of place that have it.
    pub fn decrypt_records(&mut self, passwords: &[&[u8]]) -> Vec<(Fields, BTreeSet<&'static str>)> {
        let records = std::mem::take(&mut self.records);
        let mut logins = BTreeMap::new();
        for record in records.keys().filter(|record| record.data_keys.is_empty()) {
            let content = self.decrypt_body(record, &self.body_keys(record));
            if record.kind() == 2 {
                let user = Fields::parse(&content);
                logins.entry(user.bytes(6).to_vec()).or_insert_with(|| self.log_in(&user, passwords));
            }
        }
        let mut objects = Vec::new();
        for (record, places) in records.into_iter().filter(|(record, _)| !record.data_keys.is_empty()) {
            let (holder, wrapped) = &record.data_keys[0];
            let associated = [b"data key", record.id(), holder].concat();
            let data_key = logins.values().find_map(|keys| {
                unwrap(&keys[..32], &associated, wrapped)
                    .or_else(|| open_hpke(&keys[32..], "strongroom shared data key", &associated, wrapped))
            });
            let data_key = data_key.expect("a data key");
            assert!(!record.is_encrypted_twice(), "this reader does not know restored objects");
            objects
                .push((Fields::parse(&self.decrypt_body(&record, std::slice::from_ref(&data_key))), places));
        }
        self.keys.extend(logins.values().flat_map(|keys| keys.chunks(32).map(<[u8]>::to_vec)));
        objects
    }

    /// Returns a user's keys.
    fn log_in(&self, user: &Fields, passwords: &[&[u8]]) -> Bytes {
        let try_password = |password: &&[u8]| {
            let hashed = argon2(password, user.bytes(3), user.number(4), user.number(5));
            let key = hkdf(&hashed, &self.derived("password pepper"), "strongroom user key encryption");
            unwrap(&key, b"user keys", user.bytes(6))
        };
        passwords.iter().find_map(try_password).expect("a user's password")
    }

    /// Returns the base keys of all records that are not private objects.
    fn body_keys(&self, record: &Record) -> Vec<Bytes> {
        let secrets = [&self.epochs[&record.epoch()], &self.root];
        let derived = ["restrictions", "clients", "approvers"].map(|label| self.derived(label));
        secrets
            .map(|secret| hkdf(secret, &self.token, "strongroom record bodies"))
            .into_iter()
            .chain(derived)
            .collect()
    }

    fn decrypt_body(&mut self, record: &Record, keys: &[Bytes]) -> Bytes {
        let associated = [&self.token[..], &record.header].concat();
        let content = keys.iter().find_map(|key| decrypt(key, &associated, &record.body));
        let content = content.unwrap_or_else(|| panic!("the record {:02x?} does not decrypt", record.header));
        self.keys.extend(keys.iter().cloned());
        self.readable.push(content.clone());
        content
    }

    fn add_key_ring(&mut self, ring: &[u8]) {
        let mut from = Cursor(ring);
        self.root = from.take(32).to_vec();
        while !from.0.is_empty() {
            self.epochs.insert(from.u32(), from.take(32).to_vec());
        }
        self.keys.extend(self.epochs.values().chain([&self.root]).cloned());
    }

    fn add_audit_entry(&mut self, sequence: &[u8], body: &[u8]) {
        let key = hkdf(&self.root, &self.token, "strongroom audit log");
        let line = decrypt(&key, &[&self.token, &b"audit"[..], sequence].concat(), body);
        self.readable.push(line.expect("an audit entry"));
    }

    fn derived(&self, label: &str) -> Bytes {
        hkdf(&self.root, &self.token, &format!("strongroom above: {label}"))
    }
}

/// Runs a query of two columns.
fn select<T: rusqlite::types::FromSql>(file: &rusqlite::Connection, query: &str) -> Vec<(T, Bytes)> {
    let mut statement = file.prepare(query).expect(query);
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).expect(query);
    rows.collect::<Result<_, _>>().expect(query)
}

fn select_records(file: &rusqlite::Connection) -> Vec<Record> {
    let query = "SELECT kind, id, version, epoch, author, owner, flags, body FROM records";
    let read_row = |row: &rusqlite::Row<'_>| {
        let number =
            |column, length| row.get(column).map(|value: i64| value.to_le_bytes()[..length].to_vec());
        let id: Bytes = row.get(1)?;
        let holders = format!(
            "SELECT holder, wrapped FROM keys WHERE object = x'{}'",
            strongroom_base::format::hex(&id)
        );
        let header =
            [number(0, 1)?, id, number(2, 8)?, number(3, 4)?, row.get(4)?, row.get(5)?, number(6, 4)?];
        Ok(Record { header: header.concat(), body: row.get(7)?, data_keys: select(file, &holders) })
    };
    let mut statement = file.prepare(query).expect(query);
    statement.query_map([], read_row).expect(query).collect::<Result<_, _>>().expect(query)
}
