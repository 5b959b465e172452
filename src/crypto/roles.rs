//! Records, for a test, which bytes each symmetric primitive gets as its key, and which as its message.
//!
//! The test of roles in the `session` crate uses this to find a hidden key in the wrong role. Only the default backend
//! has probes. Without the feature `testing`, a [`Probe`] is empty and does nothing.

#[cfg(not(feature = "testing"))]
pub(crate) use inactive::Probe;
#[cfg(feature = "testing")]
pub(crate) use recording::Probe;
#[cfg(feature = "testing")]
pub use recording::{PrimitiveUse, start_recording, take_recorded};

#[cfg(not(feature = "testing"))]
mod inactive {
    #[derive(Clone)]
    pub(crate) struct Probe;

    impl Probe {
        #[inline(always)]
        pub(crate) fn new(_primitive: &'static str, _key: &[u8]) -> Probe {
            Probe
        }

        #[inline(always)]
        pub(crate) fn message(&self, _data: &[u8]) {}

        #[cfg(feature = "aws-lc")]
        #[inline(always)]
        pub(crate) fn messages<const N: usize>(&self, _parts: [&[u8]; N]) {}
    }
}

#[cfg(feature = "testing")]
mod recording {
    use std::cell::RefCell;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// What one primitive has processed under one key, without another primitive in between.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct PrimitiveUse {
        pub primitive: &'static str,
        /// Empty for a hash.
        pub key: Arc<[u8]>,
        /// All other input, including nonces and additional data.
        pub message: Vec<u8>,
    }

    /// Whether any thread records. Testing this is cheaper than reaching a thread-local variable.
    static IS_IN_USE: AtomicBool = AtomicBool::new(false);

    thread_local! {
        static RECORDED: RefCell<Option<Vec<PrimitiveUse>>> = const { RefCell::new(None) };
    }

    /// Records the primitives that this thread creates from now on.
    pub fn start_recording() {
        IS_IN_USE.store(true, Ordering::Relaxed);
        RECORDED.set(Some(Vec::new()));
    }

    /// Returns and forgets what this thread has recorded so far.
    pub fn take_recorded() -> Vec<PrimitiveUse> {
        RECORDED.with_borrow_mut(|recorded| recorded.as_mut().map(std::mem::take).unwrap_or_default())
    }

    /// The name and key of a primitive, if it was created during a recording.
    #[derive(Clone)]
    pub(crate) struct Probe(Option<(&'static str, Arc<[u8]>)>);

    impl Probe {
        pub(crate) fn new(primitive: &'static str, key: &[u8]) -> Probe {
            let is_recording = IS_IN_USE.load(Ordering::Relaxed) && RECORDED.with_borrow(Option::is_some);
            Probe(if is_recording { Some((primitive, key.into())) } else { None })
        }

        #[inline(always)]
        pub(crate) fn message(&self, data: &[u8]) {
            if let Some((primitive, key)) = &self.0 {
                record(primitive, key, data);
            }
        }

        #[cfg(feature = "aws-lc")]
        #[inline(always)]
        pub(crate) fn messages<const N: usize>(&self, parts: [&[u8]; N]) {
            if let Some((primitive, key)) = &self.0 {
                record(primitive, key, &parts.concat());
            }
        }
    }

    fn record(primitive: &'static str, key: &Arc<[u8]>, data: &[u8]) {
        RECORDED.with_borrow_mut(|recorded| {
            let Some(recorded) = recorded else { return };
            match recorded.last_mut() {
                Some(last) if last.primitive == primitive && last.key == *key => {
                    last.message.extend_from_slice(data);
                }
                _ => recorded.push(PrimitiveUse { primitive, key: Arc::clone(key), message: data.to_vec() }),
            }
        });
    }
}
