//! Ensures enough stack for post-quantum signatures: SLH-DSA needs 153 KiB, and ML-DSA 114 KiB. Some programs' threads
//! have less; musl's default is 128 KiB. A client's key exchange needs it too, as does a request to etcd from one of the
//! service's threads.

use super::guarded::heap;

/// Runs `f`, switching to a newly allocated stack if less than 256 KiB of the current one remains. If that allocation
/// is impossible, `f` runs on the current stack anyway.
pub fn with_enough_stack<T>(f: impl FnOnce() -> T) -> T {
    const MIN_REMAINING: usize = 256 * 1024;
    // 2 MiB, which is Rust's default thread stack size. Unoptimised builds need far more stack than release builds.
    const NEW_STACK_SIZE: usize = 2 * 1024 * 1024;
    let is_short = stacker::remaining_stack().is_some_and(|rest| rest < MIN_REMAINING);
    if is_short && heap::check_allocation(2 * NEW_STACK_SIZE).is_ok() {
        stacker::grow(NEW_STACK_SIZE, f)
    } else {
        f()
    }
}

#[cfg(test)]
mod tests {
    use crate::ml_dsa::Set;
    use crate::slh_dsa;

    fn on_small_stack(f: fn()) {
        std::thread::Builder::new().stack_size(128 * 1024).spawn(f).unwrap().join().unwrap();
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
    fn ml_dsa_signs_on_a_small_stack() {
        on_small_stack(|| signs!(ml_dsa));
        on_small_stack(|| signs!(portable::ml_dsa));
    }

    #[test]
    fn slh_dsa_signs_on_a_small_stack() {
        on_small_stack(|| {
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
