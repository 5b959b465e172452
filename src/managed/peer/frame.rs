//! Messages between hosts: a little-endian `u32` length, and that many bytes.

use std::io::{self, ErrorKind};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(crate) async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u32::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_le_bytes(), message].concat()).await?;
    stream.flush().await
}

/// Reads one message, and fails if it is longer than `max_length` bytes.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin), max_length: usize) -> io::Result<Vec<u8>> {
    let length = stream.read_u32_le().await? as usize;
    if length > max_length {
        return Err(io::Error::new(ErrorKind::InvalidData, "the other host sent a message that is too long"));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}
