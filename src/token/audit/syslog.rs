//! Forwards audit lines to syslog in glibc's format: one datagram with priority, program name and PID. Delivery is best
//! effort, since every line is also in the token's audit log.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

/// How long a full socket may block the caller.
const PATIENCE: Duration = Duration::from_millis(20);
/// Facility authpriv, severity notice.
const PRIORITY: u8 = 10 << 3 | 5;

/// Sends lines in order. Stops at the first failure, and logs a warning.
pub fn send(socket: &Path, lines: &[Vec<u8>]) {
    let sent = (|| {
        let own = UnixDatagram::unbound()?;
        own.set_write_timeout(Some(PATIENCE))?;
        let start = format!("<{PRIORITY}>strongroom[{}]: ", std::process::id());
        for line in lines {
            own.send_to(&[start.as_bytes(), line].concat(), socket)?;
        }
        std::io::Result::Ok(())
    })();
    if let Err(error) = sent {
        log::warn!("audit lines did not reach {}: {error}", socket.display());
    }
}
