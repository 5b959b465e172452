//! Health checks: tests that the token can encrypt and decrypt, and reports the status of the cluster's hosts to KMS.

use crate::accounts::XksAccount;
use crate::operations::{decrypt, encrypt};
use crate::store::LoggedInUserSession;
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::Value;
use strongroom_store::sync_lock::MemberSyncState;
use strongroom_token::Token;
use strongroom_token::replica::freshness::SyncVerdict;

/// The maximum number of hosts listed in a response.
const MAX_LISTED_HOSTS: usize = 10;
const TEST_PLAINTEXT: &[u8] = b"health";

/// Runs a self-test: encrypts and decrypts with a temporary session key.
fn run_self_test(view: &LoggedInUserSession) -> Result<()> {
    let template = vec![
        (CKA_VALUE_LEN, Value::Ulong(32)),
        (CKA_TOKEN, Value::Bool(false)),
        (CKA_ENCRYPT, Value::Bool(true)),
        (CKA_DECRYPT, Value::Bool(true)),
    ];
    let (library, session) = (view.library, view.session);
    let key = library.generate_key(session, mechanism::find(CKM_AES_KEY_GEN)?, Params::None, template)?;
    let decrypted = encrypt(library, session, key, TEST_PLAINTEXT, Vec::new())
        .and_then(|(iv, ciphertext)| decrypt(library, session, key, &ciphertext, &iv, Vec::new()));
    library.destroy_object(session, key)?;
    if *decrypted? == *TEST_PLAINTEXT { Ok(()) } else { Err(Error::GeneralError) }
}

/// Checks an account's health. Fails if the token cannot be read, the user is not logged in, or the self-test fails.
pub(crate) fn check_account_health(account: &XksAccount) -> Result<()> {
    account.with_user_view(|view| {
        view.stores()?;
        run_self_test(view)
    })
}

fn peer_host_health_status(sync_state: MemberSyncState) -> &'static str {
    match sync_state {
        MemberSyncState::InSync => "ACTIVE",
        MemberSyncState::Behind | MemberSyncState::Differs => "DEGRADED",
        MemberSyncState::Silent | MemberSyncState::Unheard => "UNAVAILABLE",
    }
}

/// Builds the response to a GetHealthStatus request.
pub(crate) fn build_health_status_response(account: &XksAccount) -> Json {
    let self_test_result = check_account_health(account);
    if let Err(error) = &self_test_result {
        error.log();
        log::warn!("the token's health check failed for {}: {}", account.user, error.meaning());
    }
    let hosts = account
        .token()
        .map(|token| collect_host_statuses(token, self_test_result.is_ok()))
        .unwrap_or_default();
    let model = concat!("Strongroom ", env!("CARGO_PKG_VERSION"));
    let host = |(id, status): &(String, &str)| json!({ "id": id, "model": model, "healthStatus": status });
    json!({
        "xksProxyFleetSize": hosts.len().max(1),
        "xksProxyVendor": "Strongroom",
        "xksProxyModel": model,
        "ekmVendor": "Strongroom",
        "ekmFleetDetails": hosts.iter().take(MAX_LISTED_HOSTS).map(host).collect::<Vec<_>>(),
    })
}

/// Returns the name and status of each host that has the token, starting with this one.
fn collect_host_statuses(token: &Token, self_test_result: bool) -> Vec<(String, &'static str)> {
    let freshness = token.freshness();
    let has_yet_to_join = token.config().cluster.is_some() && !freshness.is_member;
    let status = match freshness.verdict {
        _ if !self_test_result => "UNAVAILABLE",
        SyncVerdict::InSync if !has_yet_to_join => "ACTIVE",
        _ => "DEGRADED",
    };
    let serial = token.info().map(|info| info.serial).inspect_err(Error::log).unwrap_or_default();
    let own_id = token.host_identity().inspect_err(Error::log).ok().flatten().map(|host| host.id.to_string());
    let mut host_statuses = Vec::new();
    let members = freshness.agent.map(|agent| agent.members).unwrap_or_default();
    for member in token.members().inspect_err(Error::log).unwrap_or_default() {
        let id = member.id.to_string();
        if own_id.as_ref() == Some(&id) {
            host_statuses.insert(0, (member.name, status));
        } else {
            let seen = members.iter().find(|seen| seen.id == id);
            host_statuses.push((
                member.name,
                seen.map_or("UNAVAILABLE", |seen| peer_host_health_status(seen.standing)),
            ));
        }
    }
    if host_statuses.is_empty() { vec![(format!("token {serial}"), status)] } else { host_statuses }
}
