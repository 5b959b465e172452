//! Macros that expand a row of the call table into code that decodes the arguments, calls the C function and encodes
//! the results.
//!
//! The letters are those of p11-kit's signatures: `u` is a number, `y` a byte, `ay` a byte array, `aA` a template, `M`
//! a mechanism, `z` and `s` are labels, and the prefix `f` marks an output buffer. Kinds that share a wire format but
//! are passed differently to the C function have descriptive names instead.

/// Expands to the p11-kit wire signature of an argument kind or a result kind.
macro_rules! signature {
    (handshake) => {
        "ay"
    };
    (unblocked) => {
        "u"
    };
    (client_pointers) => {
        "ay"
    };
    (filled_fy) => {
        "fy"
    };
    (last_fy) => {
        "yfy"
    };
    (counted_fu) => {
        "fu"
    };
    (derived) => {
        "uPu"
    };
    (CK_INFO) => {
        "vsusv"
    };
    (CK_SLOT_INFO) => {
        "ssuvv"
    };
    (CK_TOKEN_INFO) => {
        "ssssuuuuuuuuuuuvvs"
    };
    (CK_MECHANISM_INFO) => {
        "uuu"
    };
    (CK_SESSION_INFO) => {
        "uuuu"
    };
    ([$fixed:expr]) => {
        ""
    };
    ($letters:ident) => {
        stringify!($letters)
    };
}
pub(super) use signature;

/// Generates the handler of one p11-kit call by recursing over its signature: first the arguments, then the results.
/// `$given` collects the arguments for the C function, and `$told` the values to send back.
macro_rules! run {
    // Shared helper rule: evaluates `$made` into a new variable, adds it to the C arguments and optionally to the
    // results, then recurses.
    (@ $x:ident $name:ident ($($given:expr,)*) ($($told:ident)*) $arguments:tt $results:tt
        $value:ident = $made:expr; ($($new:expr),*) ($($result:ident)?)) => {{
        #[allow(unused_mut)]
        let mut $value = $made;
        run!($x $name ($($given,)* $($new,)*) ($($told)* $($result)?) $arguments $results)
    }};

    ($x:ident $name:ident $given:tt $told:tt (u $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.request.number()?; (value) ())
    };
    ($x:ident $name:ident $given:tt $told:tt (handshake $($more:tt)*) $results:tt) => {{
        $x.handshake()?;
        run!($x $name $given $told ($($more)*) $results)
    }};
    ($x:ident $name:ident $given:tt $told:tt (unblocked $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.nonblocking_flags()?; (value) ())
    };
    ($x:ident $name:ident $given:tt $told:tt (y $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.request.byte()?; (value) ())
    };
    ($x:ident $name:ident $given:tt $told:tt (ay $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.request.data()?;
            (value.pointer(), value.length) ())
    };
    // The parameter of a message-based call such as C_EncryptMessage. p11-kit sends the raw C structure, whose pointers
    // are invalid in this process, so it is skipped and NULL is passed.
    ($x:ident $name:ident $given:tt $told:tt (client_pointers $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results _value = $x.request.data()?; (null_mut(), 0) ())
    };
    ($x:ident $name:ident $given:tt $told:tt (M $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = RpcMechanism::read($x)?; (value.pointer()) (value))
    };
    ($x:ident $name:ident $given:tt $told:tt (aA $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = RpcTemplate::read($x)?;
            (value.pointer(), value.count()) ())
    };
    ($x:ident $name:ident $given:tt $told:tt (fA $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = RpcTemplate::read_output_buffers($x)?;
            (value.pointer(), value.count()) (value))
    };
    ($x:ident $name:ident $given:tt $told:tt (fy $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.output_buffer()?;
            (value.pointer(), &raw mut value.length) (value))
    };
    // An output buffer that the C function fills completely.
    ($x:ident $name:ident $given:tt $told:tt (filled_fy $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.exact_output_buffer()?;
            (value.pointer(), value.length) (value))
    };
    // An output buffer for a signature. The buffer is present only in the call for the last part of a message.
    ($x:ident $name:ident $given:tt $told:tt (last_fy $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.final_output_buffer()?;
            (value.output_buffer.pointer(), value.length()) (value))
    };
    ($x:ident $name:ident $given:tt $told:tt (fu $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.list()?;
            (value.pointer(), &raw mut value.count) (value))
    };
    // An output list for C_FindObjects, which takes the capacity and the result count as separate arguments.
    ($x:ident $name:ident $given:tt $told:tt (counted_fu $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.list()?;
            (value.pointer(), value.count, &raw mut value.count) (value))
    };
    ($x:ident $name:ident $given:tt $told:tt (z $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.label()?; (value.as_mut_ptr()) ())
    };
    ($x:ident $name:ident $given:tt $told:tt (s $($more:tt)*) $results:tt) => {
        run!(@ $x $name $given $told ($($more)*) $results value = $x.label()?; (value.as_mut_ptr()) ())
    };

    // A constant argument, which is the same in every call and is not read from the request.
    ($x:ident $name:ident ($($given:expr,)*) $told:tt () ([$fixed:expr] $($more:tt)*)) => {
        run!($x $name ($($given,)* $fixed,) $told () ($($more)*))
    };
    // Array and template results (`ay`, `au`, `aAu`) need no code here, because the rule for the matching output buffer
    // has already added them to the results.
    ($x:ident $name:ident $given:tt $told:tt () (ay)) => { run!($x $name $given $told () ()) };
    ($x:ident $name:ident $given:tt $told:tt () (au)) => { run!($x $name $given $told () ()) };
    ($x:ident $name:ident $given:tt $told:tt () (aAu)) => { run!($x $name $given $told () ()) };
    ($x:ident $name:ident $given:tt $told:tt () (u $($more:tt)*)) => {
        run!(@ $x $name $given $told () ($($more)*) value = 0 as CK_ULONG; (&raw mut value) (value))
    };
    ($x:ident $name:ident $given:tt $told:tt () (derived)) => {
        run!(@ $x $name $given $told () () value = DerivedKeyResult(0); (&raw mut value.0) (value))
    };
    ($x:ident $name:ident $given:tt $told:tt () ($structure:ident)) => {
        run!(@ $x $name $given $told () () value = <$structure as OutputStructure>::zeroed(); (&raw mut value) (value))
    };

    // C_Initialize and C_Finalize affect only this client's sessions and logins, not the library that all clients
    // share.
    ($x:ident C_Initialize ($($given:expr,)*) () () ()) => {{
        let _ = ($($given,)*);
        let code = $x.client.initialize();
        $x.write_results(code, &[])
    }};
    ($x:ident C_Finalize () () () ()) => {{
        let code = $x.client.finalize();
        $x.write_results(code, &[])
    }};
    ($x:ident $name:ident ($($given:expr,)*) ($($told:ident)*) () ()) => {{
        let function = LIST_3_2.$name.ok_or(Error::FunctionNotSupported)?;
        // SAFETY: each pointer points to a value bound above or into the request. Both outlive the call, and have the
        // lengths passed to the function. The function only reads the data in the request.
        let code = unsafe { function($($given),*) };
        $x.write_results(code, &[$(&$told),*])
    }};
}
pub(super) use run;
