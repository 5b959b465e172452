//! One cluster that all tests of a module use in turn, because creating a cluster takes longer than most tests.

use super::TestCluster;
use pkcs11_tests::call;
use std::ops::{Deref, DerefMut};
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

static SHARED_CLUSTER: Mutex<Option<TestCluster>> = Mutex::new(None);

/// Exclusive access to the cluster for one test. If the test fails, the cluster is shut down and the next test gets a
/// new one.
pub struct ClusterGuard(MutexGuard<'static, Option<TestCluster>>);

pub fn hosts() -> ClusterGuard {
    let mut shared = SHARED_CLUSTER.lock().unwrap_or_else(PoisonError::into_inner);
    shared.get_or_insert_with(|| {
        // SAFETY: the handler is safe to run during process exit.
        unsafe { libc::atexit(shut_down) };
        TestCluster::new()
    });
    ClusterGuard(shared)
}

/// Stops etcd and the agents, which would otherwise outlive the tests.
extern "C" fn shut_down() {
    *SHARED_CLUSTER.lock().unwrap_or_else(PoisonError::into_inner) = None;
}

impl Deref for ClusterGuard {
    type Target = TestCluster;
    fn deref(&self) -> &TestCluster {
        self.0.as_ref().expect("a cluster")
    }
}

impl DerefMut for ClusterGuard {
    fn deref_mut(&mut self) -> &mut TestCluster {
        self.0.as_mut().expect("a cluster")
    }
}

impl Drop for ClusterGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Finalize the module, so that it can be initialised again for the next cluster.
            call!(self.module, C_Finalize, null_mut());
            *self.0 = None;
        }
    }
}
