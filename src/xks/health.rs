//! Health checks: tests that the token can encrypt and decrypt, and reports the status of the cluster's hosts to KMS.

use crate::accounts::XksAccount;
use crate::operations::{decrypt, encrypt};
use crate::store::LoggedInUserSession;
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::Value;
use strongroom_token::Token;
use strongroom_token::store::sync_lock::{self, MemberSyncState, ReplicationStatus};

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

/// Returns the XKS health status of this host, assuming that its self-test passed: `ACTIVE` if it is standalone or in
/// sync with its cluster, otherwise `DEGRADED`.
fn local_host_health_status(condition: Option<&ReplicationStatus>, in_cluster: bool) -> &'static str {
    let is_in_sync = |condition: &ReplicationStatus| {
        condition.connected && !condition.returning && condition.reading.is_none()
    };
    if !in_cluster || condition.is_some_and(is_in_sync) { "ACTIVE" } else { "DEGRADED" }
}

fn peer_host_health_status(sync_state: MemberSyncState) -> &'static str {
    match sync_state {
        MemberSyncState::InStep => "ACTIVE",
        MemberSyncState::Behind | MemberSyncState::Differs => "DEGRADED",
        MemberSyncState::Silent | MemberSyncState::Unheard => "UNAVAILABLE",
    }
}

/// Builds the response to a GetHealthStatus request.
pub(crate) fn build_health_status_response(account: &XksAccount) -> Json {
    let self_test_result = check_account_health(account);
    if let Err(error) = self_test_result {
        log::warn!("the token's health check failed for {}: {}", account.user, error.cause());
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
    let in_cluster = token.config().cluster.is_some();
    let condition = sync_lock::read_status(token.path());
    let status = match self_test_result {
        false => "UNAVAILABLE",
        true if token.freshness().stale_reason.is_some() => "DEGRADED",
        true => local_host_health_status(condition.as_ref(), in_cluster),
    };
    let serial = token.info().map(|info| info.serial).unwrap_or_default();
    let own_id = token.host_identity().ok().flatten().map(|host| host.id.to_string());
    let mut host_statuses = Vec::new();
    let members = condition.map(|condition| condition.members).unwrap_or_default();
    for member in token.members().unwrap_or_default() {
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
