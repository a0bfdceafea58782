//! gRPC over an established connection.

use std::io;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Error};
use tower::service_fn;

/// A type-erased connection. Each concrete type would add another HTTP/2 client of 100 kB to the binary.
pub(crate) trait GrpcIo: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> GrpcIo for T {}

/// A channel that lasts as long as `connection`. The endpoint's scheme has to be `http`, so that tonic adds no TLS of
/// its own.
pub(crate) async fn channel(endpoint: Endpoint, connection: Box<dyn GrpcIo>) -> Result<Channel, Error> {
    let mut connection = Some(TokioIo::new(connection));
    let once = service_fn(move |_| {
        let connection =
            connection.take().ok_or_else(|| io::Error::other("the gRPC channel's only connection has ended"));
        std::future::ready(connection)
    });
    endpoint.connect_with_connector(once).await
}
