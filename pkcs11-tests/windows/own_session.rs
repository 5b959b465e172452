//! Measures the baseline against which the key storage provider's signing latency is compared.
//!
//! `own_session HOST:PORT IDENTITY-FILE PASSWORD` signs in one session, with the same calls as `strongroom crypto sign`, and
//! prints the mean time per signature in microseconds.
#![allow(clippy::expect_used, clippy::print_stdout)]

#[cfg(windows)]
fn main() {
    use cryptoki_sys::{CKA_CLASS, CKA_LABEL, CKM_ECDSA, CKO_PRIVATE_KEY};
    use strongroom_client::admin::Connection;
    use strongroom_model::Purpose;
    use strongroom_model::config::{Address, RemoteSlot};
    use strongroom_model::mechanism::{self, Params};
    use strongroom_model::object::Value;
    use strongroom_model::token::Role;
    use strongroom_protocol::admin::calls::Calls;
    const ROUNDS: u32 = 2000;
    let args: Vec<String> = std::env::args().collect();
    let (service, identity) = (Vec::from_iter(Address::tls(&args[1])), Some(args[2].clone().into()));
    let slot = RemoteSlot {
        id: 0,
        service,
        account: None,
        identity,
        service_slot: 0,
        prefetch: None,
        removable: false,
        discovery: true,
    };
    let session = Connection::open(&slot, |_| Ok(())).expect("a session");
    session.login(Role::User, "user".into(), args[3].as_bytes().into()).expect("a login");
    let template =
        vec![(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY)), (CKA_LABEL, Value::Bytes(b"p256".into()))];
    let key = session.find(template).expect("a search")[0];
    let ecdsa = mechanism::find(CKM_ECDSA).expect("a mechanism");
    let start_time = std::time::Instant::now();
    for _ in 0..ROUNDS {
        session.start(Purpose::Sign, ecdsa, Params::None, Some(key)).expect("a beginning");
        session.one_shot(Purpose::Sign, vec![7; 32]).expect("a signature");
    }
    println!("{}", (start_time.elapsed() / ROUNDS).as_micros());
}

#[cfg(not(windows))]
fn main() {}
