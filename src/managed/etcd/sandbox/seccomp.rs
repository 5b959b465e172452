//! The seccomp filter of etcd, which denies what Landlock does not: sockets other than Unix sockets, and access to the
//! resource limits of other processes. It lists denied calls, so that a new Go runtime needs no change here.

use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};
use std::collections::BTreeMap;

/// The calls of the x32 ABI pass the check for x86-64, and have this bit in their number (seccomp(2)).
const X32_SYSCALL_BIT: i64 = 0x4000_0000;

/// Builds the filter. A denied call fails with EPERM, and a call of another architecture kills the process.
pub(super) fn build_filter(architecture: TargetArch) -> Result<Vec<libc::sock_filter>, BackendError> {
    let denied = [
        (libc::SYS_socket, unless_first_argument_is(libc::AF_UNIX as u64)?),
        (libc::SYS_socketpair, unless_first_argument_is(libc::AF_UNIX as u64)?),
        // The process ID 0 means the caller.
        (libc::SYS_prlimit64, unless_first_argument_is(0)?),
        // A ring creates sockets without a system call.
        (libc::SYS_io_uring_setup, Vec::new()),
    ];
    let mut rules = BTreeMap::new();
    for (call, conditions) in denied {
        #[allow(clippy::useless_conversion, reason = "the number has 32 bits on some architectures")]
        let call = i64::from(call);
        if architecture == TargetArch::x86_64 {
            rules.insert(call ^ X32_SYSCALL_BIT, conditions.clone());
        }
        rules.insert(call, conditions);
    }
    let deny = SeccompAction::Errno(libc::EPERM as u32);
    let program = BpfProgram::try_from(SeccompFilter::new(rules, SeccompAction::Allow, deny, architecture)?)?;
    let convert = |seccompiler::sock_filter { code, jt, jf, k }| libc::sock_filter { code, jt, jf, k };
    Ok(program.into_iter().map(convert).collect())
}

/// Compares 32 bits, as the kernel does for an `int`.
fn unless_first_argument_is(value: u64) -> Result<Vec<SeccompRule>, BackendError> {
    let differs = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Ne, value)?;
    Ok(vec![SeccompRule::new(vec![differs])?])
}
