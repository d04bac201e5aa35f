//! Moves bytes between a pipe and another pipe or a socket. The kernel passes their pages on, and copies nothing into this process.

use std::io;
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::pipe::SpliceFlags;
use tokio::io::{Interest, Ready};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;

/// The most bytes of one system call: the largest pipe by default.
const MAX_BYTES: usize = 1 << 20;

/// A stream that [`splice`] can use. Tokio has these methods for each type, but no trait.
pub trait Spliceable: AsFd + Sync {
    /// See [`UnixStream::ready`].
    fn ready(&self, interest: Interest) -> impl Future<Output = io::Result<Ready>> + Send;

    /// See [`UnixStream::try_io`].
    ///
    /// # Errors
    /// That of `call`, or `WouldBlock`.
    fn try_io(&self, interest: Interest, call: impl FnOnce() -> io::Result<()>) -> io::Result<()>;
}

impl Spliceable for UnixStream {
    async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        self.ready(interest).await
    }

    fn try_io(&self, interest: Interest, call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.try_io(interest, call)
    }
}

macro_rules! pipe_ends {
    ($($end:ty),*) => {$(
        impl Spliceable for $end {
            async fn ready(&self, interest: Interest) -> io::Result<Ready> {
                self.ready(interest).await
            }

            fn try_io(&self, _: Interest, call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
                self.try_io(call)
            }
        }
    )*};
}

pipe_ends!(pipe::Sender, pipe::Receiver);

/// Moves `limit` bytes, or fewer if `from` ends before. Returns their number. One of the streams has to be a pipe.
///
/// # Errors
/// `BrokenPipe` if the reader of `to` has gone, or another error of a stream.
pub async fn splice(from: &impl Spliceable, to: &impl Spliceable, limit: usize) -> io::Result<usize> {
    let mut moved = 0;
    while moved < limit {
        // `ready` never yields while the streams are ready.
        tokio::task::coop::consume_budget().await;
        let (input, output) = (from.ready(Interest::READABLE).await?, to.ready(Interest::WRITABLE).await?);
        match rustix::pipe::splice(from, None, to, None, MAX_BYTES.min(limit - moved), SpliceFlags::NONBLOCK) {
            Ok(0) => break,
            Ok(count) => moved += count,
            // The error does not tell which stream would block. The runtime keeps one ready for ever once it was closed, although a
            // container can open its pipe again through /proc.
            Err(Errno::AGAIN) => {
                if would_block(from, Interest::READABLE, PollFlags::IN) {
                    if input.is_read_closed() {
                        break;
                    }
                } else if would_block(to, Interest::WRITABLE, PollFlags::OUT) && output.is_write_closed() {
                    return Err(io::ErrorKind::BrokenPipe.into());
                }
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(moved)
}

/// Asks the kernel. If the stream would block, the runtime waits for its next event.
fn would_block(stream: &impl Spliceable, interest: Interest, flags: PollFlags) -> bool {
    let ask = || match rustix::event::poll(&mut [PollFd::new(stream, flags)], Some(&Timespec::default())) {
        Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
        _ => Ok(()),
    };
    stream.try_io(interest, ask).is_err()
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn bytes_arrive_in_order_through_sockets_and_a_pipe() -> io::Result<()> {
        let sent: Vec<u8> = (0..500_000_u32).flat_map(u32::to_be_bytes).collect();
        let ((mut client, server), (input, output)) = (UnixStream::pair()?, pipe::pipe()?);
        let ((mut reader, mut writer), mut received) = (client.split(), vec![0; sent.len()]);
        let (_, moved, ..) = tokio::try_join!(
            async { writer.write_all(&sent).await.and(writer.shutdown().await) },
            splice(&server, &input, usize::MAX),
            splice(&output, &server, sent.len()),
            reader.read_exact(&mut received),
        )?;
        assert!(moved == sent.len() && received == sent);
        Ok(())
    }

    #[tokio::test]
    async fn a_pipe_that_is_closed_and_opened_again_has_ended() -> io::Result<()> {
        let ((writer, from), (to, _reader)) = (pipe::pipe()?, pipe::pipe()?);
        drop(writer);
        from.readable().await?;
        let _writer = pipe::OpenOptions::new().open_sender(format!("/proc/self/fd/{}", from.as_raw_fd()))?;
        assert_eq!(splice(&from, &to, 1).await?, 0);
        Ok(())
    }
}
