//! Conversion of the TLS settings for applications that terminate TLS themselves.

use std::sync::Arc;

use isthmus_model::rules::http::valid::{self, Invalid};
use isthmus_model::rules::server_tls::{NAMES_MAX, ROOTS_BYTES_MAX, ServerTls};

use super::routes::checked;
use crate::control;
use crate::error::WireError;
use crate::field;

pub(super) fn encode(tls: &ServerTls) -> control::ServerTls {
    control::ServerTls {
        server_name: tls.server_name.clone().unwrap_or_default(),
        names: tls.names.clone(),
        roots: tls.roots.clone(),
    }
}

pub(super) fn decode(record: &control::ServerTls) -> Result<Arc<ServerTls>, WireError> {
    const TLS: &str = "server_tls";
    field::count(TLS, record.names.len(), NAMES_MAX)?;
    let name = |name: &String| checked(TLS, valid::host(name)).map(|()| name.clone());
    let server_name = Some(&record.server_name).filter(|name| !name.is_empty()).map(name).transpose()?;
    let names = record.names.iter().map(name).collect::<Result<_, _>>()?;
    let is_too_long = record.roots.as_ref().is_some_and(|roots| roots.len() > ROOTS_BYTES_MAX);
    checked(TLS, if is_too_long { Err(Invalid::TooLong(ROOTS_BYTES_MAX)) } else { Ok(()) })?;
    Ok(Arc::new(ServerTls { server_name, names, roots: record.roots.clone() }))
}
