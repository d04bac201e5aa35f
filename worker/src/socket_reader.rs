//! Reads from a client of the Engine API on a unix socket: that of the daemon, or that of a task.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;

/// A reader that waits only when the kernel says that there is no input.
///
/// tokio's own reader also waits after a read that does not fill its buffer. The kernel ends a read at out-of-band data
/// (`MSG_OOB`), so the input behind that would stay unread until the client sends more.
#[derive(Debug)]
pub struct SocketReader(pub OwnedReadHalf);

impl AsyncRead for SocketReader {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let socket: &UnixStream = self.0.as_ref();
        loop {
            ready!(socket.poll_read_ready(context))?;
            match socket.try_read_buf(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustix::net::{SendFlags, send};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    #[expect(clippy::print_stdout, reason = "`make test` collects the UNTESTED lines")]
    async fn the_input_behind_out_of_band_data_arrives() -> io::Result<()> {
        let (client, server) = UnixStream::pair()?;
        send(&client, b"one", SendFlags::empty())?;
        if send(&client, b"!", SendFlags::OOB).is_err() {
            println!("UNTESTED: out-of-band data (the kernel has none for unix sockets)");
        }
        send(&client, b"two", SendFlags::empty())?;
        let ((reader, _writer), mut input) = (server.into_split(), [0; 6]);
        tokio::time::timeout(Duration::from_secs(10), SocketReader(reader).read_exact(&mut input)).await??;
        assert_eq!(&input, b"onetwo");
        Ok(())
    }
}
