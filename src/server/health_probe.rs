//! Answers the unauthenticated health probe on the TCP port with one byte, the host's availability.

use crate::Server;
use std::io;
use std::time::Duration;
use strongroom_protocol::notice::Availability;
use strongroom_store::sync_time::boot_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// How late a host that wants no clients answers the probe of an older library.
///
/// Such a library returns to a host that it has left once the host answers within 250 ms, or when all other hosts have
/// failed. It gives up on a running call only after 600 ms without an answer. So this delay keeps it away for as long
/// as it has a choice, and lets its calls finish.
const OLDER_CLIENT_DELAY: Duration = Duration::from_millis(300);

pub(crate) async fn answer_health_probe(server: &Server, socket: &mut TcpStream) -> io::Result<()> {
    // The probe of an older library has one byte, and the current one has two.
    let length = socket.read(&mut [0; 2]).await?;
    if length == 0 {
        return Ok(());
    }
    // The probe names no slot. If the best state is wrong for the client's token, its first request corrects that.
    let states = server.host_states().iter().map(|state| state.notice(boot_clock()).availability);
    let availability = states.min().unwrap_or(Availability::Refusing);
    if length == 1 && (server.drain.since().is_some() || availability == Availability::Refusing) {
        tokio::time::sleep(OLDER_CLIENT_DELAY).await;
    }
    // The prober may have stopped waiting.
    let _ = socket.write_all(&[availability as u8]).await;
    Ok(())
}
