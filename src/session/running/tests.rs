//! Tests of a session's active operations.

use super::*;
use std::panic::{AssertUnwindSafe, catch_unwind};

struct PanickingVerifier;

impl Verifier for PanickingVerifier {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        if data.is_empty() { Ok(()) } else { panic!("on purpose") }
    }
    fn finish(&mut self, _: &[u8]) -> Result<()> {
        Ok(())
    }
}

#[test]
fn a_panic_ends_the_operation() {
    let mut operations = SessionOperations::default();
    let context = OperationContext::Verifier(Box::new(PanickingVerifier));
    let mechanism = strongroom_model::mechanism::find(cryptoki_sys::CKM_SHA256).unwrap();
    let origin = OperationOrigin { purpose: Purpose::Verify, mechanism, key: NO_KEY_HANDLE, generation: 0 };
    operations.begin(ActiveOperation::new(context, origin)).unwrap();
    let mut update = |data: &[u8]| {
        operations.step(Purpose::Verify, false, |operation| operation.verifier()?.update(data).map(Some))
    };
    assert_eq!(update(b""), Ok(Some(())));
    assert!(catch_unwind(AssertUnwindSafe(|| update(b"x"))).is_err());
    assert_eq!(update(b""), Err(Error::OperationNotInitialized));
}
