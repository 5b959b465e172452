//! Health checks: tests that the token can encrypt and decrypt, and reports the status of the cluster's hosts to KMS.

use crate::accounts::Account;
use crate::store::View;
use crate::work::{decrypt, encrypt};
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::Value;
use strongroom_token::Token;
use strongroom_token::store::sync_lock::{self, Condition, Standing};

/// The maximum number of hosts listed in a response.
const MOST: usize = 10;
const TEXT: &[u8] = b"health";

/// Runs a self-test: encrypts and decrypts with a temporary session key.
fn tried(view: &View) -> Result<()> {
    let template = vec![
        (CKA_VALUE_LEN, Value::Ulong(32)),
        (CKA_TOKEN, Value::Bool(false)),
        (CKA_ENCRYPT, Value::Bool(true)),
        (CKA_DECRYPT, Value::Bool(true)),
    ];
    let (library, session) = (view.library, view.session);
    let key = library.generate_key(session, mechanism::find(CKM_AES_KEY_GEN)?, Params::None, template)?;
    let opened = encrypt(library, session, key, TEXT, Vec::new())
        .and_then(|(iv, sealed)| decrypt(library, session, key, &sealed, &iv, Vec::new()));
    library.destroy_object(session, key)?;
    if *opened? == *TEXT { Ok(()) } else { Err(Error::GeneralError) }
}

/// Checks an account's health. Fails if the token cannot be read, the user is not logged in, or the self-test fails.
pub fn check(account: &Account) -> Result<()> {
    account.with_view(|view| {
        view.stores()?;
        tried(view)
    })
}

/// Returns the health status of this host, given that its token works.
fn own(condition: Option<&Condition>, in_cluster: bool) -> &'static str {
    let in_step =
        |condition: &Condition| condition.connected && !condition.returning && condition.reading.is_none();
    if !in_cluster || condition.is_some_and(in_step) { "ACTIVE" } else { "DEGRADED" }
}

fn of_standing(standing: Standing) -> &'static str {
    match standing {
        Standing::InStep => "ACTIVE",
        Standing::Behind | Standing::Differs => "DEGRADED",
        Standing::Silent | Standing::Unheard => "UNAVAILABLE",
    }
}

/// Builds the response to a GetHealthStatus request.
pub fn describe(account: &Account) -> Json {
    let works = check(account);
    if let Err(error) = works {
        log::warn!("the token's health check failed for {}: {}", account.user, error.cause());
    }
    let hosts = account.token().map(|token| hosts(token, works.is_ok())).unwrap_or_default();
    let model = concat!("Strongroom ", env!("CARGO_PKG_VERSION"));
    let host = |(id, status): &(String, &str)| json!({ "id": id, "model": model, "healthStatus": status });
    json!({
        "xksProxyFleetSize": hosts.len().max(1),
        "xksProxyVendor": "Strongroom",
        "xksProxyModel": model,
        "ekmVendor": "Strongroom",
        "ekmFleetDetails": hosts.iter().take(MOST).map(host).collect::<Vec<_>>(),
    })
}

/// Returns the name and status of each host that has the token, starting with this one.
fn hosts(token: &Token, works: bool) -> Vec<(String, &'static str)> {
    let in_cluster = token.config().cluster.is_some();
    let condition = sync_lock::condition(token.path());
    let status = if works { own(condition.as_ref(), in_cluster) } else { "UNAVAILABLE" };
    let serial = token.info().map(|info| info.serial).unwrap_or_default();
    let own_id = token.appliance().ok().flatten().map(|host| host.id.to_string());
    let mut hosts = Vec::new();
    let members = condition.map(|condition| condition.members).unwrap_or_default();
    for member in token.members().unwrap_or_default() {
        let id = member.id.to_string();
        if own_id.as_ref() == Some(&id) {
            hosts.insert(0, (member.name, status));
        } else {
            let seen = members.iter().find(|seen| seen.id == id);
            hosts.push((member.name, seen.map_or("UNAVAILABLE", |seen| of_standing(seen.standing))));
        }
    }
    if hosts.is_empty() { vec![(format!("token {serial}"), status)] } else { hosts }
}
