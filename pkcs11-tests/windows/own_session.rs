//! A baseline for the Windows key storage provider: prints the microseconds per signature with the requests that
//! `strongroom crypto sign` sends. Usage: `own_session HOST:PORT IDENTITY-FILE PASSWORD`.
#![allow(clippy::expect_used)]

#[cfg(windows)]
#[allow(dead_code)]
#[path = "../../src/windows/fields.rs"]
mod fields;

#[cfg(windows)]
fn main() {
    use cryptoki_sys::{CKA_CLASS, CKA_LABEL, CKO_PRIVATE_KEY};
    use fields::{Value, Variant, Word};
    use strongroom_client::command::Connection;
    use strongroom_client::{Address, RemoteSlot};
    const ROUNDS: u32 = 2000;
    let words: Vec<String> = std::env::args().collect();
    let (service, identity) = (Vec::from_iter(Address::tls(&words[1])), Some(words[2].clone().into()));
    let slot = RemoteSlot { id: 0, service, account: None, identity, theirs: 0 };
    let session = Connection::open(&slot, |_| Ok(())).expect("a session");
    let (role, password) = (Variant::plain("user"), words[3].clone().into_bytes());
    session
        .ask::<()>("login", &[("role", &role), ("name", &Word("user")), ("password", &password)])
        .expect("a login");
    let template =
        vec![(CKA_CLASS, Value::Number(CKO_PRIVATE_KEY)), (CKA_LABEL, Value::Bytes(b"p256".into()))];
    let key = session.ask::<Vec<u64>>("find", &[("template", &template)]).expect("a search")[0];
    let (sign, ecdsa, none, data) =
        (Variant::plain("sign"), Word("CKM_ECDSA"), Variant::plain("none"), [7; 32]);
    let begun = std::time::Instant::now();
    for _ in 0..ROUNDS {
        let start = session
            .ask("start", &[("purpose", &sign), ("mechanism", &ecdsa), ("params", &none), ("key", &key)]);
        let _: Option<Vec<u8>> = start.expect("a beginning");
        session.ask::<Vec<u8>>("one_shot", &[("purpose", &sign), ("data", &data)]).expect("a signature");
    }
    println!("{}", (begun.elapsed() / ROUNDS).as_micros());
}

#[cfg(not(windows))]
fn main() {}
