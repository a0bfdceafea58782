//! Downloads the WebAssembly modules of plug-ins from the gateway that the sidecar is attached to.

use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use isthmus_identity::sha256;
use isthmus_model::value::digest::Digest;
use isthmus_wire::control::ModuleRequest;
use isthmus_wire::control::control_client::ControlClient;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::plugins::{ModuleError, Modules};

/// The timeout for downloading a module.
const FETCH_WITHIN: Duration = Duration::from_secs(60);
/// The maximum size of a module, in bytes.
const PROGRAM_LEN_MAX: usize = 32 * 1024 * 1024;

/// The connection to the gateway, and the ticket that identifies the sidecar to it.
pub(super) type ModuleClient = Option<(ControlClient<Channel>, Vec<u8>)>;

/// Downloads modules from whichever gateway the sidecar is attached to.
#[derive(Clone, Debug)]
pub struct GatewayModules(pub(super) watch::Receiver<ModuleClient>);

impl GatewayModules {
    async fn download_program(&self, digest: Digest) -> Result<Bytes, ModuleError> {
        let mut attachment = self.0.clone();
        let attached = attachment.wait_for(Option::is_some).await.map_err(|_| ModuleError::Detached)?.clone();
        let (mut client, ticket) = attached.ok_or(ModuleError::Detached)?;
        let request = ModuleRequest { ticket, digest: digest.0.to_vec() };
        let mut parts = client.module(request).await?.into_inner();
        let mut program = BytesMut::new();
        while let Some(part) = parts.message().await? {
            if program.len() + part.content.len() > PROGRAM_LEN_MAX {
                return Err(ModuleError::TooLarge(PROGRAM_LEN_MAX));
            }
            program.extend_from_slice(&part.content);
        }
        if sha256(&program) != digest {
            return Err(ModuleError::WrongDigest(digest));
        }
        Ok(program.freeze())
    }
}

impl Modules for GatewayModules {
    fn fetch(&self, digest: Digest) -> Pin<Box<dyn Future<Output = Result<Bytes, ModuleError>> + Send + '_>> {
        Box::pin(async move {
            let fetched = timeout(FETCH_WITHIN, self.download_program(digest)).await;
            fetched.unwrap_or(Err(ModuleError::Timeout(FETCH_WITHIN)))
        })
    }
}
