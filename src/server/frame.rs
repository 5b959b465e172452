//! Reads and writes the protocol's frames on asynchronous streams.

use std::io::{self, ErrorKind};
use strongroom_protocol::admin::frame;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let framed = frame::end([&frame::begin(), message].concat());
    stream.write_all(&framed.ok_or(ErrorKind::OutOfMemory)?).await?;
    stream.flush().await
}

/// Reads one message, and fails with `FileTooLarge` if it is longer than `max_length` bytes.
pub async fn read(stream: &mut (impl AsyncRead + Unpin), max_length: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32_le().await? as usize;
    if length > max_length {
        return Err(io::Error::new(ErrorKind::FileTooLarge, "the peer sent a message that is too long"));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}
