//! Runs the decoders that a restore runs, so that `verify` and `backup verify` find an authentic record that they reject.
//!
//! A restore decodes no private object. Restrictions have a check of their own, because they are never dropped.

use crate::approvals::Registry;
use crate::audit_log::audit_key_seed;
use crate::records::class::RecordClass;
use crate::records::client::Client;
use crate::records::token::decode_reset_policy;
use crate::records::user::User;
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_store::{BodyKey, ReadRecords, Record, RecordHeader, RecordKind, Store, skip_if_tampered};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    Token,
    User,
    Approvers,
    Client,
    PublicObject,
}

impl Content {
    fn of(header: &RecordHeader) -> Option<Content> {
        match RecordClass::of(header) {
            RecordClass::Token => Some(Content::Token),
            RecordClass::User | RecordClass::Auditor => Some(Content::User),
            RecordClass::Registry => Some(Content::Approvers),
            RecordClass::Client => Some(Content::Client),
            RecordClass::Object => (header.owner == Id::NONE).then_some(Content::PublicObject),
            RecordClass::Restrictions
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::DirectoryEntry
            | RecordClass::Member
            | RecordClass::Epoch
            | RecordClass::Tombstone => None,
        }
    }
}

/// A record that is authentic, but cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UndecodableRecord {
    id: Id,
    content: Content,
}

impl UndecodableRecord {
    pub fn may_stop_restore(&self) -> bool {
        self.content != Content::PublicObject
    }
}

impl std::fmt::Display for UndecodableRecord {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let subject = match self.content {
            Content::Token => "the token's settings",
            Content::User => "a user",
            Content::Approvers => "the approvers",
            Content::Client => "a client",
            Content::PublicObject => "a public object",
        };
        write!(to, "the record {} of {subject} cannot be decoded", self.id)
    }
}

/// Checks one record of the token `token`. `decrypt` gets the label of a derived key, or `None` for the body key.
pub(super) fn check_record(
    token: Id,
    record: &Record,
    decrypt: impl Fn(Option<&[u8]>) -> Result<Secret>,
) -> Option<UndecodableRecord> {
    let content = Content::of(&record.header)?;
    let decode = || match content {
        Content::Token => {
            let fields = Object::decode(&decrypt(None)?)?;
            audit_key_seed(&fields)?;
            decode_reset_policy(&fields).map(drop)
        }
        Content::User => User::decode(record.header, &decrypt(None)?).map(drop),
        Content::Approvers => Registry::decode(record, |label| decrypt(Some(label))).map(drop),
        Content::Client => Client::decode(record, token, |label| decrypt(Some(label))).map(drop),
        Content::PublicObject => Object::decode(&decrypt(None)?).map(drop),
    };
    decode().is_err().then_some(UndecodableRecord { id: record.header.id, content })
}

/// Checks the records of a token file, except those that were altered.
pub(crate) fn find_undecodable_records(store: &Store) -> Result<Vec<UndecodableRecord>> {
    let mut found = Vec::new();
    for kind in [RecordKind::Token, RecordKind::User, RecordKind::Object] {
        let headers = store.list(kind)?.into_iter().filter(|header| Content::of(header).is_some());
        store.load_many(kind, headers.map(|header| header.id).collect(), &mut |_, row| {
            let Some((row, _)) = skip_if_tampered(row)? else { return Ok(()) };
            found.extend(check_record(store.token_id(), &row.record, |label| match label {
                Some(label) => store.decrypt_body(&row.record, BodyKey::Data(&store.derived_secret(label))),
                None => store.decrypt_body(&row.record, BodyKey::Seal),
            }));
            Ok(())
        })?;
    }
    Ok(found)
}
