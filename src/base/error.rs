//! The error type of the whole library: a PKCS#11 return value, with its cause and its reasons.
//!
//! Lower-level errors are converted where they occur, with `.map_err(|e| Error::DeviceError.because(e))`. Nothing is logged
//! then. An error is logged where it leaves the product, or where somebody continues in spite of it and calls
//! [`Error::log`]. A reason never contains a secret, and a failed check of padding, a tag or a signature gets none.

mod codes;

pub use crate::text::printable;
pub use codes::Code;

use cryptoki_sys::CK_RV;
use std::fmt::{self, Debug, Display, Write};
use std::mem::ManuallyDrop;
use std::num::NonZeroUsize;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, Ordering};

pub type Result<T> = std::result::Result<T, Error>;

/// What a caller can act on, beyond the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Another process or host has changed a record since it was read. Another attempt may succeed.
    Conflict,
    /// Another process has held a lock on the token's file for too long.
    Busy,
    /// The key is not open at this host, but may be at another.
    KeyClosed,
    /// The act has no approved request.
    ApprovalNeeded,
    /// An act was to be requested, but needs no approval.
    NoApprovalNeeded,
    /// A file cannot be opened, which says nothing about its contents.
    UnopenedFile,
    /// The key rules refuse an RSA key as weak.
    WeakRsaKey,
    /// A record in this host's token file is damaged. Another host may have it intact.
    DamagedRecord,
    /// SQLite's pages are damaged in this host's token file, or a row on which all records depend.
    DamagedFile,
    /// The token is a test token, and this is not the mode for tests, or the other way round.
    OtherKindOfToken,
    /// There is no memory for a large object now. There may be when other calls have ended.
    NoMemoryForObject,
    /// A record is longer than its reader has allowed. The store repeats such a read, so no caller sees this.
    LargeRecord,
}

impl Cause {
    const fn number(self) -> usize {
        self as usize + 1
    }
}

/// Why a call failed. Two errors are equal if their codes are. One without a reason allocates nothing.
///
/// It has exactly two fields of one word each, so that a `Result<()>` is returned in two registers. With a third field, a
/// short call such as AES-GCM of 64 bytes takes a tenth longer.
pub struct Error {
    kind: CodeAndCause,
    reasons: Option<ReasonList>,
}

/// The code's position in [`Code::ALL`] in the lowest byte, and the cause in the next. Both count from 1.
#[derive(Clone, Copy)]
struct CodeAndCause(NonZeroUsize);

impl CodeAndCause {
    const fn new(code: Code, cause_number: usize) -> CodeAndCause {
        const { assert!(Code::ALL.len() <= 0xff) };
        CodeAndCause(NonZeroUsize::MIN.saturating_add(code as usize | cause_number << 8))
    }

    const fn code(self) -> Code {
        Code::ALL[(self.0.get() & 0xff) - 1]
    }

    /// Returns 0 if there is no cause.
    const fn cause_number(self) -> usize {
        self.0.get() >> 8
    }
}

/// The array has one element, because only a `Vec` can be allocated without aborting when memory is short.
///
/// The list has its own destructor, so that what remains of dropping an error is short enough to be inlined. The compiler then
/// removes the unused error of each `ok_or`.
struct ReasonList(Box<[ManuallyDrop<Vec<Reason>>; 1]>);

impl Drop for ReasonList {
    #[cold]
    #[inline(never)]
    fn drop(&mut self) {
        let [reasons] = &mut *self.0;
        drop(std::mem::take(&mut **reasons));
    }
}

/// An explanation of an error for people. If nobody has read it, it is logged at the level `debug` when it is dropped.
pub struct Reason {
    code: Code,
    text: String,
    origin: &'static Location<'static>,
    is_read: AtomicBool,
}

impl Error {
    pub const fn new(code: Code) -> Error {
        Error { kind: CodeAndCause::new(code, 0), reasons: None }
    }

    /// Converts a PKCS#11 return value, like [`Code::of`].
    pub const fn of(rv: CK_RV) -> Error {
        Error::new(Code::of(rv))
    }

    pub const fn code(&self) -> Code {
        self.kind.code()
    }

    pub const fn rv(&self) -> CK_RV {
        self.code().rv()
    }

    pub const fn name(&self) -> &'static str {
        self.code().name()
    }

    pub const fn meaning(&self) -> &'static str {
        self.code().meaning()
    }

    pub const fn remedy(&self) -> &'static str {
        self.code().remedy()
    }

    pub fn is(&self, cause: Cause) -> bool {
        self.kind.cause_number() == cause.number()
    }

    pub fn is_damage(&self) -> bool {
        self.is(Cause::DamagedRecord) || self.is(Cause::DamagedFile)
    }

    /// The reasons, oldest first.
    pub fn reasons(&self) -> &[Reason] {
        self.reasons.as_ref().map_or(&[], |ReasonList(reasons)| &reasons[0])
    }

    /// Adds a reason, which must not contain a secret. If memory is short, the error goes without it.
    #[must_use]
    #[cold]
    #[track_caller]
    pub fn because(mut self, text: impl Display) -> Error {
        self.try_add_reason(self.code(), &text, Location::caller());
        self
    }

    /// Like [`Error::because`], for a failure that a caller acts on.
    #[must_use]
    #[track_caller]
    pub fn caused_by(self, cause: Cause, text: impl Display) -> Error {
        self.with_cause(cause).because(text)
    }

    #[must_use]
    pub fn with_cause(self, cause: Cause) -> Error {
        Error { kind: CodeAndCause::new(self.code(), cause.number()), ..self }
    }

    /// Changes the code, and keeps the cause and the reasons.
    #[must_use]
    pub fn recode(self, code: Code) -> Error {
        Error { kind: CodeAndCause::new(code, self.kind.cause_number()), ..self }
    }

    /// Puts the reasons of an earlier error, which this one replaces, before its own.
    #[must_use]
    #[cold]
    pub fn after(self, earlier: Error) -> Error {
        let mut joined = Error { reasons: earlier.reasons, ..self };
        joined.copy_reasons_from(&self);
        joined
    }

    /// Logs the reasons as warnings.
    #[cold]
    pub fn log(&self) {
        for reason in self.reasons() {
            log::warn!(target: reason.code.log_target(), "{reason}");
        }
    }

    /// Returns the code's name with all reasons, as one printable line.
    pub fn to_line(&self) -> String {
        let texts: Vec<_> = self.reasons().iter().map(|reason| printable(reason.text())).collect();
        if texts.is_empty() { self.name().to_owned() } else { format!("{self}: {}", texts.join("; ")) }
    }

    fn copy_reasons_from(&mut self, other: &Error) {
        for reason in other.reasons() {
            self.try_add_reason(reason.code, &reason.text(), reason.origin);
        }
    }

    fn try_add_reason(
        &mut self,
        code: Code,
        text: &dyn Display,
        origin: &'static Location<'static>,
    ) -> Option<()> {
        let mut written = FallibleString(String::new());
        write!(written, "{text}").ok()?;
        if self.reasons.is_none() {
            let mut boxed = Vec::new();
            boxed.try_reserve_exact(1).ok()?;
            boxed.push(ManuallyDrop::new(Vec::new()));
            self.reasons = boxed.try_into().ok().map(ReasonList);
        }
        let [reasons] = &mut *self.reasons.as_mut()?.0;
        reasons.try_reserve(1).ok()?;
        reasons.push(Reason { code, text: written.0, origin, is_read: AtomicBool::new(false) });
        Some(())
    }
}

impl Clone for Error {
    fn clone(&self) -> Error {
        let mut copy = Error { reasons: None, ..*self };
        copy.copy_reasons_from(self);
        copy
    }
}

/// A derived comparison would let a pattern such as `Err(Error::PinIncorrect)` compile, and miss every error with a reason.
impl PartialEq for Error {
    fn eq(&self, other: &Error) -> bool {
        self.code() == other.code()
    }
}

impl Eq for Error {}

/// Only the code's name, because audit entries and other callers may not see the reasons.
impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Debug::fmt(&self.code(), f)?;
        self.reasons().iter().try_for_each(|reason| write!(f, " ({})", reason.text))
    }
}

impl std::error::Error for Error {}

impl Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Code {
    /// The code of a result's error, if it has one.
    pub const fn of_result<T>(result: &Result<T>) -> Option<Code> {
        match result {
            Ok(_) => None,
            Err(error) => Some(error.code()),
        }
    }

    /// The code with this name in the standard.
    pub fn named(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// The code of the reason that [`Error::log`] has written as this record, if it has.
    pub fn of_log_record(record: &log::Record<'_>) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.log_target() == record.target())
    }
}

impl Reason {
    /// The code that the error had when it got this reason. It decides who may see the text.
    pub fn code(&self) -> Code {
        self.code
    }

    /// The text can repeat a caller's input, so escape it before it reaches a terminal.
    pub fn text(&self) -> &str {
        self.is_read.store(true, Ordering::Relaxed);
        &self.text
    }
}

/// Released commands search a host's notices for this form.
impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.name(), self.text())
    }
}

impl Drop for Reason {
    fn drop(&mut self) {
        if !*self.is_read.get_mut() {
            log::debug!("handled {self} (from {})", self.origin);
        }
    }
}

/// A string whose growth fails if memory is short.
struct FallibleString(String);

impl Write for FallibleString {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.try_reserve(text.len()).map_err(|_| fmt::Error)?;
        self.0.push_str(text);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_survives_beside_a_cause() {
        for code in Code::ALL.iter().copied() {
            let error = Error::new(code).with_cause(Cause::WeakRsaKey);
            assert_eq!((Error::new(code).code(), error.code()), (code, code));
            assert!(
                error.is(Cause::WeakRsaKey)
                    && !error.is(Cause::Conflict)
                    && !Error::new(code).is(Cause::Conflict)
            );
        }
    }

    #[test]
    fn reasons_keep_the_code_that_they_were_given_under() {
        let first = Error::DeviceError.caused_by(Cause::UnopenedFile, "first");
        let error = Error::PinIncorrect.because("second").after(first.clone()).recode(Code::ArgumentsBad);
        let reasons: Vec<_> = error.reasons().iter().map(Reason::to_string).collect();
        assert_eq!(reasons, ["CKR_DEVICE_ERROR: first", "CKR_PIN_INCORRECT: second"]);
        assert_eq!(error.to_line(), "CKR_ARGUMENTS_BAD: first; second");
        assert_eq!(error, Error::ArgumentsBad);
        assert!(!error.is(Cause::UnopenedFile) && first.recode(Code::GeneralError).is(Cause::UnopenedFile));
    }
}
