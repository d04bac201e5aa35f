//! Closes connections between nodes when the other node loses its rights. TLS checks a certificate only in the
//! handshake, and connections and their streams may stay open for months.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use skep_manager::ca::certificate::Certificate;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::Holder;

/// Returns the reason when the node with this certificate loses its rights: the certificate expires, this node trusts
/// another root CA, or the node is removed from the swarm. `chain` starts with `certificate`.
pub(super) fn rights_lost(
    holder: &Holder,
    certificate: &Certificate,
    chain: &[CertificateDer<'static>],
) -> BoxFuture<'static, &'static str> {
    let (mut identity, mut removed) = (holder.watch(), holder.removed_nodes());
    let (node_id, chain) = (certificate.subject.node_id.clone(), chain.to_vec());
    // A node that was removed earlier needs its connection to learn that. Its calls are refused.
    let was_removed = removed.borrow().contains(&node_id);
    // A timer of the monotonic clock: a jump of the wall clock must not separate a leader from the managers that could
    // replace it.
    let expired = tokio::time::sleep(certificate.not_after.duration_since(holder.clock().now()).unwrap_or_default());
    Box::pin(async move {
        let is_untrusted = async { identity.wait_for(|identity| !identity.trusts(&chain)).await.is_ok() };
        let is_removed = async { removed.wait_for(|removed| removed.contains(&node_id)).await.is_ok() };
        tokio::select! {
            () = expired => "the certificate of the other node has expired",
            true = is_untrusted => "the root CA that issued the certificate of the other node was replaced",
            true = is_removed, if !was_removed => "the other node was removed from the swarm",
        }
    })
}

/// A connection that fails as soon as a future is ready. Nothing is read or written after that.
pub(super) struct Revocable<P> {
    stream: TlsStream<TcpStream>,
    /// What is known about the other end.
    pub(super) peer: P,
    /// Each future returns a reason. The set polls it only after a wake-up, and not for each read and write.
    revoked: FuturesUnordered<BoxFuture<'static, &'static str>>,
}

impl<P> Revocable<P> {
    pub(super) fn new(stream: TlsStream<TcpStream>, peer: P, revoked: BoxFuture<'static, &'static str>) -> Self {
        Self { stream, peer, revoked: [revoked].into_iter().collect() }
    }

    /// The connection also fails when this future is ready.
    pub(super) fn revoke_on(&self, revoked: BoxFuture<'static, &'static str>) {
        self.revoked.push(revoked);
    }

    fn unless_revoked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        if let Poll::Ready(Some(reason)) = self.revoked.poll_next_unpin(context) {
            // All later calls fail too.
            self.revoked.push(Box::pin(std::future::ready(reason)));
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<P: Unpin> AsyncRead for Revocable<P> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.unless_revoked(context)?.poll_read(context, buffer)
    }
}

impl<P: Unpin> AsyncWrite for Revocable<P> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.unless_revoked(context)?.poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.unless_revoked(context)?.poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
