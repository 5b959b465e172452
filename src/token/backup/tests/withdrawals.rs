//! Tries every withdrawal against every way of bringing in older or foreign state, for keys with several histories.
//!
//! The oracle predicts no state. It observes which rights a withdrawal has ended, and which of them work again afterwards. A recorded
//! one must not, and any other must be named in the report. No key may disappear unnamed.

mod rows;

use super::super::survivors::RestorePath;
use super::site::Site;
use super::*;
use crate::records::user::ReadUsers;
use crate::rights::{RegainedRight, RightKind};
use cryptoki_sys::CKA_SUBJECT;
use rows::{BOBS_PASSWORD, Right, Withdrawal, list_rows};
use std::collections::BTreeSet;
use strongroom_model::object::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Column {
    /// Of a backup from before the withdrawal. A merge takes a clone's, because it keeps what is newer here.
    Restore(RestorePath),
    /// From a clone that has missed the withdrawal, and whose records are newer.
    ReplicateFrom(Role),
    /// To such a clone, which must then obey.
    ReplicateTo(Role),
}

/// What happens to the key besides the withdrawal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    Plain,
    Pending,
    Rotated,
    Transferred,
    RotatedAfterwards,
    DeletedAfterwards,
    RotatedAtTheClone,
}

const HISTORIES: [History; 7] = {
    use History::*;
    [Plain, Pending, Rotated, Transferred, RotatedAfterwards, DeletedAfterwards, RotatedAtTheClone]
};

fn list_columns() -> Vec<Column> {
    // A new path does not compile until it is in this chain.
    let next = |path: &RestorePath| match path {
        RestorePath::Whole => Some(RestorePath::User),
        RestorePath::User => Some(RestorePath::Key),
        RestorePath::Key => Some(RestorePath::Merge),
        RestorePath::Merge => None,
    };
    let restores = std::iter::successors(Some(RestorePath::Whole), next).map(Column::Restore);
    let replications =
        [Role::User, Role::Officer].map(|role| [Column::ReplicateFrom(role), Column::ReplicateTo(role)]);
    restores.chain(replications.into_iter().flatten()).collect()
}

/// What the command reports.
#[derive(Default)]
struct Report {
    regained: Vec<RegainedRight>,
    dropped: Vec<String>,
    /// A replication lists what it has copied by itself.
    copied: Vec<String>,
}

struct Case {
    row: Withdrawal,
    column: Column,
    history: History,
    fixture: BackupFixture,
}

impl Case {
    fn is_possible(row: Withdrawal, column: Column, history: History) -> bool {
        let has_versions = row.make_key().is_private();
        let fits_history = match history {
            History::Plain => true,
            _ if row.account().is_some() => false,
            History::Transferred => true,
            History::DeletedAfterwards => {
                !matches!(row, Withdrawal::DeleteKey | Withdrawal::Restriction(cryptoki_sys::CKA_DESTROYABLE))
            }
            History::RotatedAfterwards => {
                has_versions && !matches!(row, Withdrawal::DeleteKey | Withdrawal::Transfer)
            }
            History::Pending | History::Rotated | History::RotatedAtTheClone => has_versions,
        };
        fits_history
            && match column {
                Column::Restore(path) => path == RestorePath::Merge || history != History::RotatedAtTheClone,
                Column::ReplicateFrom(role) => row.account().is_none() || role == Role::Officer,
                Column::ReplicateTo(_) => row.is_replicated() && history != History::DeletedAfterwards,
            }
    }

    fn open(&self) -> Token {
        self.fixture.token_fixture.open_token()
    }

    fn open_as_bob(&self) -> Site {
        let token = self.open();
        Site { login: token.log_in(Role::User, Some("bob"), BOBS_PASSWORD).unwrap(), token }
    }

    fn create_key(&self) -> Site {
        self.open().set_pin(ANONYMOUS_ACCESS, b"bob:pw-bob", BOBS_PASSWORD).unwrap();
        let creator =
            if self.history == History::Transferred { self.open_as_bob() } else { Site::of(self.open()) };
        let (token, access) = (&creator.token, creator.access());
        let key = insert_object(token, access, self.row.make_key()).unwrap();
        match self.history {
            History::Pending => token.prepare_rotation(access, key).map(drop).unwrap(),
            History::Rotated => token.rotate_routinely(access, key).map(drop).unwrap(),
            History::Transferred => token.transfer(access, key, "alice").unwrap(),
            _ => {}
        }
        let alice = Site::of(self.open());
        self.row.grant(&alice);
        Site::of(self.open())
    }

    /// Changes the clone's records so often that they win against the token's.
    fn make_newer(&self, clone: &Site) {
        for round in 0..4 {
            let name = (
                if self.row.make_key().get(CKA_SUBJECT).is_some() {
                    CKA_SUBJECT
                } else {
                    cryptoki_sys::CKA_ID
                },
                Value::Bytes(vec![round]),
            );
            // Only an officer changes a trusted public key.
            let _ = clone.token.modify(clone.access(), clone.key("k"), vec![name]);
            if self.row.account() == Some("bob") {
                let pin = [b"bob:", BOBS_PASSWORD].concat();
                clone.token.set_pin(ANONYMOUS_ACCESS, &pin, BOBS_PASSWORD).unwrap();
            }
        }
        if self.history == History::RotatedAtTheClone {
            for _ in 0..2 {
                clone.token.rotate_routinely(clone.access(), clone.key("k")).unwrap();
            }
        }
    }

    fn continue_history(&self) {
        let owner = if self.row == Withdrawal::Transfer { self.open_as_bob() } else { Site::of(self.open()) };
        match self.history {
            // Some withdrawals, such as a suspension, forbid a rotation.
            History::RotatedAfterwards => drop(owner.token.rotate_routinely(owner.access(), owner.key("k"))),
            History::DeletedAfterwards => {
                let all = owner
                    .token
                    .find(
                        owner.access(),
                        &vec![(cryptoki_sys::CKA_CLASS, Value::Ulong(self.row.make_key().class()))],
                    )
                    .unwrap();
                owner.token.destroy_all(owner.access(), &all).unwrap();
            }
            _ => {}
        }
    }

    /// Also checks that a dry run reports the same and changes nothing, and that the audit log has the report.
    fn restore(&self, path: RestorePath, file: &Path, key: Id) -> Result<Report> {
        let token = self.open();
        let officer = log_in_officer(&token);
        let (scope, cluster) = match path {
            RestorePath::Whole => (RestoreScope::Whole, ClusterRestoreMode::Unspecified),
            RestorePath::User => {
                (RestoreScope::User(self.row.account().unwrap_or("alice")), ClusterRestoreMode::Unspecified)
            }
            RestorePath::Key => (RestoreScope::Key(key), ClusterRestoreMode::Unspecified),
            RestorePath::Merge => {
                token.create_cluster(read_write_access(&officer), "here").unwrap();
                (RestoreScope::Whole, ClusterRestoreMode::Merge)
            }
        };
        let restore = |dry_run| {
            let options =
                RestoreOptions { force: true, cluster, include_unknown: true, dry_run, ..Default::default() };
            let (access, secrets) = (read_write_access(&officer), &self.fixture.secrets);
            token.restore_backup(access, file, secrets, scope, options, &mut ignore_progress())
        };
        let (store, _) = (token.store().unwrap(), token.migrate_audit_log());
        let state = || (store.digest_summary().unwrap(), store.audit_log_end().unwrap().tip);
        let (before, preview) = (state(), restore(true));
        assert!(state() == before, "the dry run has changed the token");
        let outcome = restore(false);
        assert_eq!(preview, outcome);
        let RestoreNotices { regained, dropped, .. } = outcome?.notices;
        assert_audited(&token, &regained);
        Ok(Report { regained, dropped, copied: Vec::new() })
    }

    fn replicate(&self, role: Role, from: &Token, to: &Token, key: Id) -> Result<Report> {
        let log_in =
            |token| if role == Role::User { log_in_user(token, "alice") } else { log_in_officer(token) };
        let (source, destination) = (log_in(from), log_in(to));
        let (source, destination) = (read_write_access(&source), read_write_access(&destination));
        let (replication, ids) = match self.row.account() {
            Some(name) => {
                let id = from.store()?.user_named(name)?.unwrap().header.id;
                (from.replicate_user(source, name, to, destination)?, vec![id])
            }
            None => {
                let ids = from.list_key_version_ids(read_write_access(&log_in_officer(from)), key)?;
                (from.replicate_records(source, &ids, to, destination)?, ids)
            }
        };
        assert_audited(to, &replication.regained);
        let copied = ids
            .iter()
            .zip(replication.outcomes)
            .filter(|(_, outcome)| *outcome == crate::ImportOutcome::Imported);
        Ok(Report {
            regained: replication.regained,
            dropped: Vec::new(),
            copied: copied.map(|(id, _)| id.to_string()).collect(),
        })
    }

    /// Returns whether the command succeeded, and what the oracle objects to.
    fn run(&self) -> (bool, Vec<String>) {
        let (here, (_directory, clone_config)) = (self.create_key(), create_empty_host());
        let (config, key) =
            (&self.fixture.token_fixture.config, find_object_id(&here.token, &here.login, "k"));
        let clone = (!matches!(self.column, Column::Restore(path) if path != RestorePath::Merge))
            .then(|| here.clone_into(clone_config.clone()));
        clone.iter().for_each(|clone| self.make_newer(clone));
        let source = clone.as_ref().map_or(&here.token, |clone| &clone.token);
        let file = matches!(self.column, Column::Restore(_)).then(|| self.fixture.back_up(source));

        let granted = self.row.find_rights(config);
        self.row.withdraw(&here);
        let withdrawn = &granted - &self.row.find_rights(config);
        assert!(!withdrawn.is_empty(), "nothing was withdrawn from {granted:?}");
        self.continue_history();

        let target = if matches!(self.column, Column::ReplicateTo(_)) { &clone_config } else { config };
        let objects_before = list_objects(target);
        let report = match self.column {
            Column::Restore(path) => self.restore(path, &file.unwrap(), key),
            Column::ReplicateFrom(role) => self.replicate(role, source, &self.open(), key),
            Column::ReplicateTo(role) => self.replicate(role, &self.open(), source, key),
        };
        report.as_ref().err().into_iter().for_each(|error| println!("  refused: {error:?}"));
        let (has_succeeded, report) = (report.is_ok(), report.unwrap_or_default());
        let returned = &withdrawn & &self.row.find_rights(target);
        let unnamed = returned
            .iter()
            .filter(|right| !self.is_named(right, &report))
            .map(|(_, what)| format!("works: {what}"));
        let lost = &objects_before - &list_objects(target);
        let lost =
            lost.iter().filter(|id| !report.dropped.contains(id)).map(|_| "an object is gone".to_owned());
        (has_succeeded, unnamed.chain(lost).collect())
    }

    fn is_named(&self, (id, _): &Right, report: &Report) -> bool {
        self.row.named_as().is_some_and(|kind: RightKind| {
            // An object that is restored after its deletion brings all its rights.
            let is_back = self.history == History::DeletedAfterwards && kind == RightKind::Usage;
            let kind = if is_back { RightKind::Object } else { kind };
            report.regained.iter().any(|one| one.right == kind && one.id == *id)
                || kind == RightKind::Object && report.copied.contains(id)
        })
    }
}

fn list_objects(config: &SlotConfig) -> BTreeSet<String> {
    let ids = super::super::notices::list_object_ids(&*Token::new(config.clone()).store().unwrap()).unwrap();
    ids.iter().map(Id::to_string).collect()
}

fn assert_audited(token: &Token, regained: &[RegainedRight]) {
    let lines = token.store().unwrap().audit_lines(0, 10_000).unwrap();
    let log: String = lines.into_iter().map(|(_, line)| String::from_utf8(line.unwrap()).unwrap()).collect();
    for RegainedRight { right, id, .. } in regained {
        assert!(log.contains(&format!("{} {id}", right.name())), "{right:?} is not in {log}");
    }
}

/// Runs one in `step` of the possible cases. A hash picks them, because a stride would skip some columns.
fn run_matrix(step: usize) {
    let mut cases = Vec::new();
    for row in list_rows() {
        for column in list_columns() {
            let histories = HISTORIES.into_iter().filter(|history| Case::is_possible(row, column, *history));
            cases.extend(histories.map(|history| (row, column, history)));
        }
    }
    let (mut faults, mut successes) = (Vec::new(), Vec::new());
    for (row, column, history) in cases {
        let name = format!("{row:x?}, {column:?}, {history:?}");
        if usize::from(strongroom_crypto::Hash::Sha256.digest(name.as_bytes())[0]) % step != 0 {
            continue;
        }
        // The harness shows this only after a failure, and its last line then names the case that has panicked.
        println!("{name}");
        let (has_succeeded, found) = Case { row, column, history, fixture: BackupFixture::new() }.run();
        successes.push((column, has_succeeded));
        faults.extend((!found.is_empty()).then(|| format!("{name}: {}", found.join(", "))));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    for column in list_columns() {
        let count = |outcome| successes.iter().filter(|one| **one == (column, outcome)).count();
        assert!(count(true) > count(false), "{column:?} was mostly refused, which proves little");
    }
}

#[test]
fn no_withdrawn_right_returns_unnamed_in_a_sample_of_the_matrix() {
    run_matrix(16);
}

#[test]
#[ignore = "minutes without optimisation: ci/test slow-unit"]
fn no_withdrawn_right_returns_unnamed_in_the_whole_matrix() {
    run_matrix(1);
}
