//! Forwards audit lines to syslog in glibc's format: one datagram with priority, program name and PID. Delivery is best
//! effort, since every line is also in the token's audit log.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

/// The maximum time that sending an audit line may block when the syslog socket's buffer is full.
const SEND_TIMEOUT: Duration = Duration::from_millis(20);
/// The syslog priority value: facility `authpriv` (10) and severity `notice` (5).
const SYSLOG_PRIORITY: u8 = 10 << 3 | 5;

/// Sends audit log lines to the syslog socket in order. At the first failure, it logs a warning and drops the remaining
/// lines.
pub(crate) fn send_audit_lines(socket: &Path, lines: &[Vec<u8>]) {
    let sent = (|| {
        let sender = UnixDatagram::unbound()?;
        sender.set_write_timeout(Some(SEND_TIMEOUT))?;
        let prefix = format!("<{SYSLOG_PRIORITY}>strongroom[{}]: ", std::process::id());
        for line in lines {
            sender.send_to(&[prefix.as_bytes(), line].concat(), socket)?;
        }
        std::io::Result::Ok(())
    })();
    if let Err(error) = sent {
        log::warn!("cannot send audit log lines to the syslog socket {}: {error}", socket.display());
    }
}
