//! Serves the programs (WebAssembly modules) of plug-ins to sidecars.

use isthmus_model::value::digest::Digest;
use isthmus_wire::control::{ModulePart, ModuleRequest};
use tokio::sync::mpsc;
use tonic::Status;

use super::attach::ControlContext;

/// The bytes of a program per message.
const PART_LEN: usize = 256 * 1024;

pub(super) type ChunkSender = mpsc::Sender<Result<ModulePart, Status>>;

/// Streams a Wasm module to an attached sidecar.
pub(super) async fn stream_module(
    inputs: &ControlContext,
    request: &ModuleRequest,
    chunks: &ChunkSender,
) -> Result<(), Status> {
    if !inputs.attached.has_ticket(&request.ticket) {
        return Err(Status::unauthenticated("unknown ticket: no attached sidecar has it"));
    }
    let digest =
        request.digest.as_slice().try_into().map_err(|_| Status::invalid_argument("a SHA-256 has 32 bytes"))?;
    let program = inputs.programs.get(&Digest(digest));
    let program = program.ok_or_else(|| Status::not_found("this gateway does not have the Wasm module yet"))?;
    for part in program.chunks(PART_LEN) {
        let part = ModulePart { content: part.to_vec() };
        chunks.send(Ok(part)).await.map_err(|_| Status::cancelled("the sidecar disconnected"))?;
    }
    Ok(())
}
