//! Downloads the WebAssembly modules of plug-ins from the gateway that the sidecar is attached to.

use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use isthmus_identity::sha256;
use isthmus_model::registry::token::Digest;
use isthmus_wire::control::ModuleRequest;
use isthmus_wire::control::control_client::ControlClient;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::plugins::Modules;

/// The timeout for downloading a module.
const FETCH_WITHIN: Duration = Duration::from_secs(60);
/// The maximum size of a module, in bytes.
const PROGRAM_LEN_MAX: usize = 32 * 1024 * 1024;

/// The connection to the gateway, and the ticket that identifies the sidecar to it.
pub(super) type Attachment = Option<(ControlClient<Channel>, Vec<u8>)>;

/// Downloads modules from whichever gateway the sidecar is attached to.
#[derive(Clone, Debug)]
pub struct GatewayModules(pub(super) watch::Receiver<Attachment>);

impl GatewayModules {
    async fn program(&self, digest: Digest) -> Result<Bytes, String> {
        let mut attachment = self.0.clone();
        let attached = attachment.wait_for(Option::is_some).await.map_err(|_| "the sidecar is stopping")?.clone();
        let (mut client, ticket) = attached.ok_or("no gateway is attached")?;
        let request = ModuleRequest { ticket, digest: digest.0.to_vec() };
        let mut parts = client.module(request).await.map_err(|status| status.message().to_owned())?.into_inner();
        let mut program = BytesMut::new();
        while let Some(part) = parts.message().await.map_err(|status| status.message().to_owned())? {
            if program.len() + part.content.len() > PROGRAM_LEN_MAX {
                return Err("the gateway sent more than a program may have".to_owned());
            }
            program.extend_from_slice(&part.content);
        }
        if sha256(&program) != digest {
            return Err("the gateway sent another program".to_owned());
        }
        Ok(program.freeze())
    }
}

impl Modules for GatewayModules {
    fn fetch(&self, digest: Digest) -> Pin<Box<dyn Future<Output = Result<Bytes, String>> + Send + '_>> {
        Box::pin(async move {
            let fetched = timeout(FETCH_WITHIN, self.program(digest)).await;
            fetched.unwrap_or_else(|_| Err("the gateway does not send the program".to_owned()))
        })
    }
}
