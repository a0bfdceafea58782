//! The host functions that plug-ins call: proxy-wasm ABI 0.2.1, and a small part of WASI.
//!
//! Results and semantics follow Envoy, including where the specification leaves them open.

mod http;
pub(crate) mod metrics;
pub(crate) mod other;
pub(crate) mod shared;
mod upstream;
mod wasi;

use wasmtime::{Caller, Engine, Linker, Trap};

use crate::host::HostState;

/// The error status of a host call, numbered as in the proxy-wasm ABI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbiStatus {
    NotFound = 1,
    BadArgument = 2,
    Empty = 7,
    CasMismatch = 8,
    InternalFailure = 10,
}

/// The outcome of a failed host call.
pub(crate) enum HostCallError {
    /// The host function returns this status.
    Status(AbiStatus),
    /// The instance traps.
    Fatal(wasmtime::Error),
}

impl From<AbiStatus> for HostCallError {
    fn from(status: AbiStatus) -> Self {
        Self::Status(status)
    }
}

impl From<wasmtime::Error> for HostCallError {
    fn from(error: wasmtime::Error) -> Self {
        Self::Fatal(error)
    }
}

type Done = Result<(), HostCallError>;

/// Converts a host call's result to the status code that the plug-in gets, or to a trap.
fn to_status(done: Done) -> wasmtime::Result<i32> {
    match done {
        Ok(()) => Ok(0),
        Err(HostCallError::Status(status)) => Ok(status as i32),
        Err(HostCallError::Fatal(error)) => Err(error),
    }
}

/// A piece of the plug-in's memory: address and length.
type GuestSlice = (i32, i32);

/// Bytes copied for the plug-in per unit of fuel (one instruction).
const BYTES_PER_FUEL: usize = 8;
/// The fuel charged for each host call, in instructions.
const CALL_FUEL: usize = 100;
/// The additional fuel for a property lookup, which the data plane may have to answer.
pub(crate) const PROPERTY_FUEL: usize = 50_000;

/// A host call in progress, with access to the calling instance's memory.
struct HostCall<'a>(Caller<'a, HostState>);

impl<'a> HostCall<'a> {
    fn new(caller: Caller<'a, HostState>) -> wasmtime::Result<Self> {
        let mut call = Self(caller);
        call.charge(CALL_FUEL)?;
        Ok(call)
    }
}

impl HostCall<'_> {
    fn host(&mut self) -> &mut HostState {
        self.0.data_mut()
    }

    /// Returns the plug-in's memory together with the host's state.
    fn memory_and_host(&mut self) -> Result<(&mut [u8], &mut HostState), HostCallError> {
        let memory = self.0.data().memory.ok_or(AbiStatus::InternalFailure)?;
        Ok(memory.data_and_store_mut(&mut self.0))
    }

    /// Runs `work` on a range of the plug-in's memory, and charges fuel for its length.
    fn with_guest_bytes<T>(
        &mut self,
        piece: GuestSlice,
        work: impl FnOnce(&[u8], &mut HostState) -> T,
    ) -> Result<T, HostCallError> {
        self.charge_for(piece.1.cast_unsigned() as usize)?;
        let (memory, host) = self.memory_and_host()?;
        Ok(work(guest_bytes(memory, piece)?, host))
    }

    fn read(&mut self, piece: GuestSlice) -> Result<Vec<u8>, HostCallError> {
        self.with_guest_bytes(piece, |bytes, _| bytes.to_vec())
    }

    fn write(&mut self, at: i32, bytes: &[u8]) -> Done {
        let (memory, _) = self.memory_and_host()?;
        let start = at.cast_unsigned() as usize;
        let place = memory.get_mut(start..).and_then(|rest| rest.get_mut(..bytes.len()));
        place.ok_or(AbiStatus::BadArgument)?.copy_from_slice(bytes);
        Ok(())
    }

    fn write_number(&mut self, at: i32, number: u32) -> Done {
        self.write(at, &number.to_le_bytes())
    }

    /// Copies bytes into memory allocated by the plug-in, and writes their address and length to the two addresses in
    /// `at`.
    fn copy_to_guest(&mut self, bytes: &[u8], at: GuestSlice) -> Done {
        let length = i32::try_from(bytes.len()).map_err(|_| AbiStatus::InternalFailure)?;
        self.charge_for(bytes.len())?;
        let mut address = 0;
        if length > 0 {
            let allocate = self.0.data().allocate.clone().ok_or(AbiStatus::InternalFailure)?;
            address = allocate.call(&mut self.0, length)?;
            self.write(address, bytes)?;
        }
        self.write(at.0, &address.to_le_bytes())?;
        self.write(at.1, &length.to_le_bytes())
    }

    /// Charges the plug-in for copying `bytes` bytes.
    fn charge_for(&mut self, bytes: usize) -> wasmtime::Result<()> {
        self.charge(bytes / BYTES_PER_FUEL)
    }

    /// Charges the plug-in `fuel` instructions. Traps if it has fewer left.
    fn charge(&mut self, fuel: usize) -> wasmtime::Result<()> {
        let left = self.0.get_fuel()?.checked_sub(fuel as u64).ok_or(Trap::OutOfFuel)?;
        self.0.set_fuel(left)
    }
}

fn guest_bytes(memory: &[u8], (start, length): GuestSlice) -> Result<&[u8], HostCallError> {
    let start = start.cast_unsigned() as usize;
    let length = length.cast_unsigned() as usize;
    let piece = memory.get(start..).and_then(|rest| rest.get(..length));
    piece.ok_or(HostCallError::Status(AbiStatus::BadArgument))
}

/// Returns a linker with all host functions.
pub(crate) fn build_linker(engine: &Engine) -> wasmtime::Result<Linker<HostState>> {
    let mut linker = Linker::new(engine);
    http::link(&mut linker)?;
    upstream::link(&mut linker)?;
    shared::link(&mut linker)?;
    metrics::link(&mut linker)?;
    other::link(&mut linker)?;
    wasi::link(&mut linker)?;
    Ok(linker)
}
