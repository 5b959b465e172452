//! The complete check of a token, for `strongroom verify` and `doctor`.

use crate::backup::decoders::find_undecodable_records;
use crate::objects::restrictions::{describe_unreadable_restrictions, find_unreadable};
use crate::records::host;
use crate::{Access, Login, Token, policy};
use strongroom_base::error::{Error, Result};
use strongroom_store::IntegrityReport;

impl Token {
    /// Checks the whole token file and the audit log, and changes nothing. It runs under the host's own identity, so it
    /// needs no login. `progress` receives the number of records checked and the total.
    pub fn verify(&self, progress: &mut dyn FnMut(u64, u64)) -> Result<IntegrityReport> {
        let store = self.store()?;
        let host = Login::for_appliance_user(&store)?;
        let access = Access { login: Some(&host), write: false, session: 0 };
        policy::may_manage(access, policy::Operation::CheckState)?;
        let mut report = store.verify_with_progress(progress)?;
        if report.faults.is_empty() {
            report.faults.extend(find_undecodable_records(&store)?.iter().map(ToString::to_string));
        }
        if host::load_host_identity(&store).inspect_err(Error::log).is_err() {
            report.faults.push("this host's identity key (appliance user, AU) was altered".to_owned());
        }
        match find_unreadable(&*store).inspect_err(Error::log) {
            Ok(keys) => report.faults.extend(keys.iter().map(describe_unreadable_restrictions)),
            // An altered record has been reported.
            Err(_) if !report.faults.is_empty() => {}
            Err(_) => report.faults.push("a later release has written some keys' restrictions".to_owned()),
        }
        let log = self.verify_audit_log(None)?.chain_report;
        report.audit_entries = log.entries;
        report.faults.extend(log.faults.into_iter().map(|fault| format!("audit log: {fault}")));
        Ok(report)
    }
}
