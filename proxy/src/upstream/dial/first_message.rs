//! Detects whether a peer has accepted a session, from its first message after the client's handshake.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio_rustls::rustls::{self, AlertDescription};

/// The peer's first message inside TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstMessage {
    /// No message yet. If the stream ends now, it is unknown how much the peer has received.
    None,
    /// The peer's HTTP/2 settings.
    Settings,
    /// The peer refused the session: its first message was a TLS alert about the handshake or a certificate, or a clean
    /// close. It cannot have read a request, because it would have sent its SETTINGS first.
    Refusal,
}

/// A stream that reports its peer's first message.
pub(super) struct FirstMessageStream<S> {
    stream: S,
    /// Whether any bytes were read.
    has_read: bool,
    /// Publishes the peer's first message. `None` once it has been published.
    first_message: Option<watch::Sender<FirstMessage>>,
}

impl<S: AsyncRead + Unpin> FirstMessageStream<S> {
    pub(super) fn new(stream: S) -> (Self, watch::Receiver<FirstMessage>) {
        let (word, heard) = watch::channel(FirstMessage::None);
        (Self { stream, has_read: false, first_message: Some(word) }, heard)
    }

    fn report(&mut self, message: FirstMessage) {
        if let Some(word) = self.first_message.take() {
            word.send_replace(message);
        }
    }

    fn after_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        // The peer's TLS alert or `close_notify` may arrive a moment after the write error.
        if matches!(written, Poll::Ready(Err(_))) && !self.has_read && self.poll_refusal(cx).is_pending() {
            return Poll::Pending;
        }
        written
    }

    /// Checks whether the peer refused the session. No other code reads from the stream after a failed write.
    fn poll_refusal(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        Pin::new(&mut self.stream).poll_read(cx, &mut buf).map(|read| {
            if buf.filled().is_empty() && is_refusal(&read) {
                self.report(FirstMessage::Refusal);
            }
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FirstMessageStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A second read means that the HTTP/2 layer has processed the first bytes, so the peer's SETTINGS now apply.
        if self.has_read {
            self.report(FirstMessage::Settings);
        }
        let filled = buf.filled().len();
        let read = std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        if buf.filled().len() > filled {
            self.has_read = true;
        } else if buf.remaining() > 0 && is_refusal(&read) {
            self.report(FirstMessage::Refusal);
        }
        Poll::Ready(read)
    }
}

/// Whether TLS ended with `close_notify`, for which tokio-rustls returns `Ok`, or with an alert about the handshake.
fn is_refusal(read: &io::Result<()>) -> bool {
    let Err(error) = read else { return true };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    // Only handshake alerts prove a refusal. Another alert may arrive together with SETTINGS, in which case the TLS
    // layer returns only the error.
    let about_handshakes = [
        AlertDescription::HandshakeFailure,
        AlertDescription::BadCertificate,
        AlertDescription::UnsupportedCertificate,
        AlertDescription::CertificateRevoked,
        AlertDescription::CertificateExpired,
        AlertDescription::CertificateUnknown,
        AlertDescription::UnknownCA,
        AlertDescription::AccessDenied,
        AlertDescription::DecryptError,
        AlertDescription::CertificateRequired,
        AlertDescription::NoApplicationProtocol,
    ];
    matches!(cause, Some(rustls::Error::AlertReceived(alert)) if about_handshakes.contains(alert))
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FirstMessageStream<S> {
    delegate_write!(stream: is_write_vectored, poll_shutdown);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.after_write(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(cx, flushed)
    }
}
