//! Tests of records that are authentic, but that no decoder accepts.

use super::*;
use crate::records::class::RecordClass;
use strongroom_store::{BodyKey, ReadRecords, RecordHeader, RecordKind};

fn store_undecodable_record(token: &Token, owner: Id, key: BodyKey<'_>) -> Id {
    let id = Id::random().unwrap();
    let header =
        RecordHeader { kind: RecordKind::Object, id, version: 1, epoch: 1, author: id, owner, flags: 0 };
    token.store().unwrap().write(|change| change.put(header, key, b"?", &[])).unwrap();
    id
}

#[test]
fn both_verifications_name_the_record_and_a_public_object_stops_no_restore() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let verify = |id: Id| {
        let file = fixture.back_up(&token);
        let verified = token.verify_backup(&file, &fixture.secrets, &mut ignore_progress()).unwrap();
        let found = verified
            .contents
            .undecodable
            .into_iter()
            .find(|one| one.to_string().contains(&id.to_string()))
            .unwrap();
        assert!(token.verify(&mut ignore_progress()).unwrap().faults.contains(&found.to_string()));
        (file, found.may_stop_restore())
    };
    let (file, may_stop_restore) = verify(store_undecodable_record(&token, Id::NONE, BodyKey::Seal));
    assert!(!may_stop_restore);
    for scope in [RestoreScope::User("alice"), RestoreScope::Whole] {
        fixture.restore(&token, &file, scope, true).unwrap();
    }

    let key = token.store().unwrap().derived_secret(b"clients");
    let (_, may_stop_restore) =
        verify(store_undecodable_record(&token, RecordClass::Client.reserved_owner(), BodyKey::Data(&key)));
    assert!(may_stop_restore);
}
