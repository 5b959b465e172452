//! The call trace: one line for each C call, with its arguments, its result and its duration.
//!
//! The trace reads no memory that the call itself does not read. Instead, the code that reads the caller's memory
//! (`params`, `attributes`, `memory`) describes each value with [`annotate_input`], and the trace line shows that
//! description for the argument with the same address. Outputs are read only if the return value says that they were
//! written. While tracing is off, it costs one load per call.
//!
//! A new function needs no change here. New code that reads the caller's memory must add an annotation.

use super::memory::read;
use super::{catch_to_rv, trace_format};
use crate::last_error;
use cryptoki_sys::*;
use std::any::TypeId;
use std::cell::RefCell;
use std::fmt::Write;
use std::mem::ManuallyDrop;
use std::time::Instant;
use strongroom_base::error::{Code, Error, Reason, printable};
use strongroom_base::time::since_epoch;
use strongroom_session::tracer;

/// The maximum length of a trace line, in bytes. Longer lines are truncated.
const MAX_LINE_LENGTH: usize = 16 << 10;

/// An argument of a traced PKCS#11 call: its parameter name and its value.
pub(crate) struct TracedArgument {
    name: &'static str,
    value: ArgumentValue,
}

#[derive(Clone, Copy)]
enum ArgumentValue {
    Number(u64),
    /// A pointer to a CK_ULONG output, or to a list of such outputs.
    Ulong(*const CK_ULONG),
    Bytes(*const u8),
    Other(usize),
}

/// The types that a C function's arguments can have.
pub(crate) trait Traced: Copy {
    fn traced(self, name: &'static str) -> TracedArgument;
}

impl Traced for CK_ULONG {
    fn traced(self, name: &'static str) -> TracedArgument {
        TracedArgument { name, value: ArgumentValue::Number(self) }
    }
}

impl Traced for CK_BYTE {
    fn traced(self, name: &'static str) -> TracedArgument {
        TracedArgument { name, value: ArgumentValue::Number(self.into()) }
    }
}

impl<T: 'static> Traced for *mut T {
    fn traced(self, name: &'static str) -> TracedArgument {
        let kind = TypeId::of::<T>();
        let value = if kind == TypeId::of::<CK_ULONG>() {
            ArgumentValue::Ulong(self.cast())
        } else if kind == TypeId::of::<CK_BYTE>() {
            ArgumentValue::Bytes(self.cast())
        } else {
            ArgumentValue::Other(self as usize)
        };
        TracedArgument { name, value }
    }
}

impl Traced for CK_NOTIFY {
    fn traced(self, name: &'static str) -> TracedArgument {
        TracedArgument { name, value: ArgumentValue::Other(self.map_or(0, |function| function as usize)) }
    }
}

struct TraceAnnotation {
    address: usize,
    result: bool,
    text: String,
}

thread_local! {
    // The trace annotations of the running call. The variable has no destructor, because other libraries may still call
    // into this library while a thread exits.
    static TRACE_ANNOTATIONS: RefCell<ManuallyDrop<Option<Vec<TraceAnnotation>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

#[inline(always)]
pub(crate) fn on() -> bool {
    tracer::is_enabled()
}

/// Records, for the trace, what the call read at an address.
#[inline(always)]
pub(crate) fn annotate_input<T>(pointer: *const T, text: impl FnOnce() -> String) {
    if on() {
        add_annotation(pointer as usize, false, text());
    }
}

/// Records, for the trace, what the call wrote at an address.
#[inline(always)]
pub(crate) fn annotate_output<T>(pointer: *const T, text: impl FnOnce() -> String) {
    if on() {
        add_annotation(pointer as usize, true, text());
    }
}

/// Runs `f`, which reads arguments a second time, without adding them to the trace again.
pub(crate) fn without_annotations<T>(f: impl FnOnce() -> T) -> T {
    if !on() {
        return f();
    }
    let annotations = TRACE_ANNOTATIONS.with_borrow_mut(|notes| notes.take());
    let result = f();
    TRACE_ANNOTATIONS.with_borrow_mut(|notes| **notes = annotations);
    result
}

#[cold]
fn add_annotation(address: usize, result: bool, text: String) {
    TRACE_ANNOTATIONS.with(|notes| {
        if let Some(notes) = notes.borrow_mut().as_mut() {
            notes.push(TraceAnnotation { address, result, text });
        }
    });
}

/// Runs a call with tracing, and writes its trace line. The call is made by `reenter`, which calls the C function a
/// second time. In that nested call this function returns `None`, so that the C function's body runs.
#[cold]
#[inline(never)]
pub(crate) fn traced(
    name: &'static str,
    arguments: &[TracedArgument],
    reenter: &dyn Fn() -> CK_RV,
) -> Option<CK_RV> {
    let inside = TRACE_ANNOTATIONS.with(|notes| {
        let mut notes = notes.borrow_mut();
        let inside = notes.is_some();
        if !inside {
            **notes = Some(Vec::new());
        }
        inside
    });
    if inside {
        return None;
    }
    let start = Instant::now();
    let (code, error) = last_error::call_with_error(reenter);
    let micros = start.elapsed().as_micros();
    let notes = TRACE_ANNOTATIONS.with(|notes| notes.borrow_mut().take()).unwrap_or_default();
    catch_to_rv("call trace", || {
        let reasons = error.as_ref().map_or(&[][..], Error::reasons);
        tracer::write(&format_line(name, arguments, &notes, code, reasons, micros));
        Ok(())
    });
    error.into_iter().for_each(last_error::leave);
    Some(code)
}

/// Formats a call's trace line. `reasons` are those of its error.
fn format_line(
    name: &str,
    arguments: &[TracedArgument],
    notes: &[TraceAnnotation],
    code: CK_RV,
    reasons: &[Reason],
    micros: u128,
) -> String {
    let since = since_epoch();
    // SAFETY: the `gettid` system call takes no arguments and accesses no memory.
    let thread = unsafe { libc::syscall(libc::SYS_gettid) };
    let mut text =
        format!("{}.{:06} {}.{thread} {name}(", since.as_secs(), since.subsec_micros(), std::process::id());
    for (index, argument) in arguments.iter().enumerate() {
        let comma = if index > 0 { ", " } else { "" };
        let _ = write!(text, "{comma}{}={}", argument.display_name(), argument.format_input(notes));
    }
    let _ = match Code::name_of(code) {
        Some(name) => write!(text, ") = {name}"),
        None => write!(text, ") = {code:#x}"),
    };
    if code != CKR_OK && !reasons.is_empty() {
        let reasons: Vec<_> = reasons.iter().map(|reason| printable(reason.text())).collect();
        let _ = write!(text, " ({})", reasons.join("; "));
    }
    for argument in arguments {
        if let Some(result) = argument.format_output(arguments, notes, code) {
            let _ = write!(text, " {}={result}", argument.display_name());
        }
    }
    let end =
        (0..=MAX_LINE_LENGTH.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.truncate(end);
    let _ = writeln!(text, " {micros} us");
    text
}

/// Returns the descriptions that were recorded for the value at `address`, or `None` if there are none. `result`
/// selects outputs (true) or inputs (false).
fn find_annotations(notes: &[TraceAnnotation], address: usize, result: bool) -> Option<String> {
    let here = |note: &&TraceAnnotation| note.address == address && note.result == result;
    let texts: Vec<&str> = notes.iter().filter(here).map(|note| note.text.as_str()).collect();
    match texts.as_slice() {
        [] => None,
        [one] => Some((*one).to_owned()),
        many => Some(format!("[{}]", many.join(", "))),
    }
}

impl TracedArgument {
    fn display_name(&self) -> &'static str {
        self.name.trim_start_matches('_')
    }

    fn address(&self) -> usize {
        match self.value {
            ArgumentValue::Number(_) => 0,
            ArgumentValue::Ulong(pointer) => pointer as usize,
            ArgumentValue::Bytes(pointer) => pointer as usize,
            ArgumentValue::Other(address) => address,
        }
    }

    fn format_input(&self, notes: &[TraceAnnotation]) -> String {
        if let ArgumentValue::Number(number) = self.value {
            return self.number(number);
        }
        match self.address() {
            0 => "NULL".into(),
            // `*` stands for a pointer to something that is not shown.
            address => find_annotations(notes, address, false).unwrap_or_else(|| "*".into()),
        }
    }

    fn number(&self, number: u64) -> String {
        match self.display_name() {
            // Hide the length of a PIN, which would help to guess it.
            "ulPinLen" | "ulOldLen" | "ulNewLen" if number > 0 => "*".into(),
            "kind" => trace_format::mechanism_name(number),
            "userType" => trace_format::format_user_type(number),
            "flags" => format!("{number:#x}"),
            _ if number == CK_UNAVAILABLE_INFORMATION => "-1".into(),
            _ => number.to_string(),
        }
    }

    fn format_output(
        &self,
        all: &[TracedArgument],
        notes: &[TraceAnnotation],
        code: CK_RV,
    ) -> Option<String> {
        if let Some(text) = find_annotations(notes, self.address(), true) {
            return Some(text);
        }
        let ArgumentValue::Ulong(pointer) = self.value else { return None };
        if pointer.is_null() {
            return None;
        }
        let is_length = self.name.starts_with("pul");
        // SAFETY: this closure is called only after return codes that guarantee that the call wrote the value.
        let number = |pointer| unsafe { read::<CK_ULONG>(pointer).ok() };
        match code {
            CKR_BUFFER_TOO_SMALL if is_length => number(pointer).map(|n| n.to_string()),
            CKR_OK if is_length => number(pointer).map(|n| n.to_string()),
            CKR_OK if is_length_query(all) => None,
            CKR_OK => match all.iter().find(|other| other.name == "pulCount") {
                Some(TracedArgument { value: ArgumentValue::Ulong(count), .. }) => {
                    let shown = number(*count)?.min(100) as usize;
                    let items = (0..shown).filter_map(|index| number(pointer.wrapping_add(index)));
                    let texts = items.map(|item| match self.name {
                        "pMechanismList" => trace_format::mechanism_name(item),
                        _ => item.to_string(),
                    });
                    Some(format!("[{}]", texts.collect::<Vec<_>>().join(" ")))
                }
                _ => number(pointer).map(|n| n.to_string()),
            },
            _ => None,
        }
    }
}

/// Whether the call is a length query: a NULL buffer is followed by a pointer to its length.
fn is_length_query(all: &[TracedArgument]) -> bool {
    all.windows(2).any(|pair| match (pair[0].value, pair[1].value) {
        (ArgumentValue::Bytes(buffer), ArgumentValue::Ulong(_)) => {
            buffer.is_null() && pair[1].name.starts_with("pul")
        }
        _ => false,
    })
}
