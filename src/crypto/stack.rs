//! Room on the stack for the signatures that take most of it: SLH-DSA 153 KiB, ML-DSA 114. Some programs' threads have
//! less, and those of musl have 128 by default.

use super::guarded::heap;

/// Runs the work here if the thread has room for it, and else on a stack of its own. If there is no memory for that, it
/// runs here: the thread may have just enough.
pub fn with_room<T>(work: impl FnOnce() -> T) -> T {
    const NEEDED: usize = 256 * 1024;
    // As much as Rust gives to threads: without optimisation, the same work takes more.
    const OWN: usize = 2 * 1024 * 1024;
    let is_short = stacker::remaining_stack().is_some_and(|rest| rest < NEEDED);
    if is_short && heap::room_for(2 * OWN).is_ok() { stacker::grow(OWN, work) } else { work() }
}

#[cfg(test)]
mod tests {
    use crate::ml_dsa::Set;
    use crate::slh_dsa;

    fn on_little_stack(work: fn()) {
        std::thread::Builder::new().stack_size(128 * 1024).spawn(work).unwrap().join().unwrap();
    }

    macro_rules! signs {
        ($($module:ident)::+) => {{
            use crate::$($module)::+::{PrivateKey, PublicKey};
            let key = PrivateKey::from_seed(Set::MlDsa87, &[7; 32]).unwrap();
            let key = PrivateKey::from_expanded(Set::MlDsa87, &key.expanded().unwrap()).unwrap();
            for deterministic in [false, true] {
                let mut signature = vec![0; Set::MlDsa87.signature_length()];
                key.sign(&[3; 64], deterministic, &mut signature).unwrap();
                let public = PublicKey::new(Set::MlDsa87, &key.public().unwrap()).unwrap();
                public.verify(&[3; 64], &signature).unwrap();
            }
        }};
    }

    #[test]
    fn threads_with_little_stack_sign_by_ml_dsa() {
        on_little_stack(|| signs!(ml_dsa));
        on_little_stack(|| signs!(portable::ml_dsa));
    }

    #[test]
    fn threads_with_little_stack_sign_by_slh_dsa() {
        on_little_stack(|| {
            let set = slh_dsa::Set::Sha2_256f;
            let key = slh_dsa::PrivateKey::generate(set).unwrap();
            let mut signature = vec![0; set.signature_length()];
            key.sign((b"", b"message"), true, &mut signature).unwrap();
            slh_dsa::PublicKey::new(set, key.public())
                .unwrap()
                .verify((b"", b"message"), &signature)
                .unwrap();
        });
    }
}
