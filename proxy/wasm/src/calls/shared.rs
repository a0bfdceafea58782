//! Values and queues that the requests of a plug-in share.

use std::collections::{BTreeMap, VecDeque};

use wasmtime::{Caller, Linker};

use super::{AbiStatus, HostCall, HostCallError, to_status};
use crate::host::HostState;

/// The most bytes in all values and queues together.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// The most pending `proxy_on_queue_ready` notifications.
const QUEUED_MAX: usize = 100_000;
/// The overhead counted for each entry in addition to its bytes.
const ENTRY_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct SharedData {
    /// Each value with its CAS number.
    values: BTreeMap<Vec<u8>, (Vec<u8>, u32)>,
    changes: u32,
    /// Each queue's name and items. A queue's id is its index plus 1.
    queues: Vec<(Vec<u8>, VecDeque<Vec<u8>>)>,
    bytes: usize,
}

impl SharedData {
    /// Accounts for `more` bytes that replace `before` bytes. Fails beyond `BYTES_MAX`.
    fn reserve_bytes(&mut self, more: usize, before: usize) -> Result<(), AbiStatus> {
        let bytes = self.bytes.saturating_sub(before) + more;
        if bytes > BYTES_MAX {
            return Err(AbiStatus::InternalFailure);
        }
        self.bytes = bytes;
        Ok(())
    }

    fn set(&mut self, key: &[u8], value: Vec<u8>, expected_cas: u32) -> Result<(), AbiStatus> {
        let known = self.values.get(key);
        if expected_cas != 0 && known.is_none_or(|(_, change)| *change != expected_cas) {
            return Err(AbiStatus::CasMismatch);
        }
        let before = known.map_or(0, |(value, _)| ENTRY_BYTES + key.len() + value.len());
        self.reserve_bytes(ENTRY_BYTES + key.len() + value.len(), before)?;
        self.changes = self.changes.wrapping_add(1).max(1);
        self.values.insert(key.to_vec(), (value, self.changes));
        Ok(())
    }

    /// Returns the id of the named queue, creating it if necessary.
    fn register_queue(&mut self, name: &[u8]) -> Result<u32, AbiStatus> {
        if let Some(number) = self.find(name) {
            return Ok(number);
        }
        self.reserve_bytes(ENTRY_BYTES + name.len(), 0)?;
        self.queues.push((name.to_vec(), VecDeque::new()));
        Ok(u32::try_from(self.queues.len()).unwrap_or(u32::MAX))
    }

    fn find(&self, name: &[u8]) -> Option<u32> {
        let index = self.queues.iter().position(|(known, _)| known == name)?;
        u32::try_from(index + 1).ok()
    }

    fn queue(&mut self, number: i32) -> Result<&mut VecDeque<Vec<u8>>, AbiStatus> {
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        index.and_then(|index| self.queues.get_mut(index)).map(|(_, queue)| queue).ok_or(AbiStatus::NotFound)
    }

    fn enqueue(&mut self, number: i32, value: Vec<u8>) -> Result<(), AbiStatus> {
        self.queue(number)?;
        self.reserve_bytes(ENTRY_BYTES + value.len(), 0)?;
        self.queue(number)?.push_back(value);
        Ok(())
    }

    fn dequeue(&mut self, number: i32) -> Result<Vec<u8>, AbiStatus> {
        let value = self.queue(number)?.pop_front().ok_or(AbiStatus::Empty)?;
        self.bytes = self.bytes.saturating_sub(ENTRY_BYTES + value.len());
        Ok(value)
    }
}

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    const ENV: &str = "env";
    type C<'a> = Caller<'a, HostState>;
    linker.func_wrap(
        ENV,
        "proxy_get_shared_data",
        |caller: C<'_>, key: i32, key_len: i32, at: i32, length_at: i32, change_at: i32| {
            let mut call = HostCall::new(caller)?;
            let found = call.with_guest_bytes((key, key_len), |key, host| host.shared.values.get(key).cloned());
            to_status(found.and_then(|found| {
                let (value, change) = found.ok_or(AbiStatus::NotFound)?;
                call.copy_to_guest(&value, (at, length_at))?;
                call.write_number(change_at, change)
            }))
        },
    )?;
    linker.func_wrap(
        ENV,
        "proxy_set_shared_data",
        |caller: C<'_>, key: i32, key_len: i32, value: i32, value_len: i32, expected: i32| {
            let mut call = HostCall::new(caller)?;
            to_status(call.read((value, value_len)).and_then(|value| {
                let set = |key: &[u8], host: &mut HostState| host.shared.set(key, value, expected.cast_unsigned());
                call.with_guest_bytes((key, key_len), set)?.map_err(HostCallError::Status)
            }))
        },
    )?;
    linker.func_wrap(ENV, "proxy_register_shared_queue", |caller: C<'_>, name: i32, length: i32, at: i32| {
        let mut call = HostCall::new(caller)?;
        let count = call.host().shared.queues.len();
        call.charge(count)?;
        let number = call.with_guest_bytes((name, length), |name, host| host.shared.register_queue(name));
        to_status(number.and_then(|number| call.write_number(at, number?)))
    })?;
    linker.func_wrap(
        ENV,
        "proxy_resolve_shared_queue",
        |caller: C<'_>, _vm: i32, _vm_len: i32, name: i32, length: i32, at: i32| {
            let mut call = HostCall::new(caller)?;
            let count = call.host().shared.queues.len();
            call.charge(count)?;
            let number =
                call.with_guest_bytes((name, length), |name, host| host.shared.find(name).ok_or(AbiStatus::NotFound));
            to_status(number.and_then(|number| call.write_number(at, number?)))
        },
    )?;
    linker.func_wrap(ENV, "proxy_enqueue_shared_queue", |caller: C<'_>, queue: i32, value: i32, length: i32| {
        let mut call = HostCall::new(caller)?;
        let value = call.read((value, length));
        to_status(value.and_then(|value| {
            let host = call.host();
            if host.queued.len() >= QUEUED_MAX {
                return Err(AbiStatus::InternalFailure.into());
            }
            host.shared.enqueue(queue, value)?;
            host.queued.push_back(queue);
            Ok(())
        }))
    })?;
    linker.func_wrap(ENV, "proxy_dequeue_shared_queue", |caller: C<'_>, queue: i32, at: i32, length_at: i32| {
        let mut call = HostCall::new(caller)?;
        let value = call.host().shared.dequeue(queue);
        to_status(value.map_err(HostCallError::Status).and_then(|value| call.copy_to_guest(&value, (at, length_at))))
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_with_a_stale_cas_value_is_refused() {
        let mut shared = SharedData::default();
        assert_eq!(shared.set(b"a", vec![1], 7), Err(AbiStatus::CasMismatch));
        assert_eq!(shared.set(b"a", vec![1], 0), Ok(()));
        let change = shared.values[&b"a"[..]].1;
        assert_eq!(shared.set(b"a", vec![2], change), Ok(()));
        assert_eq!(shared.set(b"a", vec![3], change), Err(AbiStatus::CasMismatch));
    }

    #[test]
    fn shared_data_is_bounded() {
        let mut shared = SharedData::default();
        let queue = shared.register_queue(b"a").expect("there is room").cast_signed();
        let full =
            |shared: &mut SharedData| (0..100).find_map(|_| shared.enqueue(queue, vec![0; BYTES_MAX / 10]).err());
        assert_eq!(full(&mut shared), Some(AbiStatus::InternalFailure));
        while shared.dequeue(queue).is_ok() {}
        assert_eq!((shared.dequeue(queue), shared.dequeue(9)), (Err(AbiStatus::Empty), Err(AbiStatus::NotFound)));
        assert_eq!(shared.set(b"a", vec![0; BYTES_MAX / 2], 0), Ok(()));
    }
}
