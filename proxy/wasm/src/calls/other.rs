//! Host functions for logging, time, request properties and contexts.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::{Line, wanted};
use wasmtime::{Caller, Linker};

use super::{AbiStatus, HostCall, HostCallError, PROPERTY_FUEL, to_status};
use crate::host::{HostState, ROOT};
use crate::stream::GuestStream;

/// The longest line of the log. The rest is cut off.
pub(super) const LINE_LEN_MAX: usize = 8 * 1024;
/// Lines that one callback may log.
pub(crate) const LINES_MAX: u32 = 100;
/// The shortest time between two ticks.
const TICK_MIN: Duration = Duration::from_millis(10);
/// The lowest level that is logged: info.
const LOG_LEVEL: u32 = 2;

pub(super) fn nanoseconds() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Logs a line, unless its level is too low or the callback has reached `LINES_MAX`.
pub(super) fn log(host: &mut HostState, level: u32, text: &[u8]) {
    if level >= LOG_LEVEL && host.lines_left > 0 {
        host.lines_left -= 1;
        let text = String::from_utf8_lossy(&text[..text.len().min(LINE_LEN_MAX)]).into_owned();
        host.link.send(HostState::number(host.context), Out::Line(Line { level, text }));
    }
}

/// Returns a property, given as path segments separated by zero bytes.
fn get_property(host: &mut HostState, path: &[u8]) -> Result<Bytes, HostCallError> {
    let text = |text: &str| Ok(Bytes::copy_from_slice(text.as_bytes()));
    match path {
        b"plugin_name" => return text(&host.start.name),
        b"plugin_root_id" | b"plugin_vm_id" => return text(""),
        _ => {}
    }
    let Some(stream) = host.streams.get(&host.context) else { return Err(AbiStatus::NotFound.into()) };
    if let Some(value) = header_property(stream, path) {
        return Ok(value);
    }
    let wanted = wanted::What::Property(Bytes::copy_from_slice(path));
    let given = host.link.ask(HostState::number(host.context), wanted).map_err(wasmtime::Error::from)?;
    given.ok_or(HostCallError::Status(AbiStatus::NotFound))
}

/// Returns a property that is derived from request or response headers. Numbers are encoded as in Envoy.
fn header_property(stream: &GuestStream, path: &[u8]) -> Option<Bytes> {
    let mut names = path.split(|byte| *byte == 0);
    let message = names.next()?;
    let name = names.next()?;
    let header = names.next();
    let headers = match message {
        b"request" => &stream.request.headers,
        b"response" => &stream.response.headers,
        _ => return None,
    };
    let header = match (name, header) {
        (b"headers", Some(header)) => header,
        (b"path" | b"url_path", None) => b":path",
        (b"method", None) => b":method",
        (b"scheme", None) => b":scheme",
        (b"host", None) => b":authority",
        (b"useragent", None) => b"user-agent",
        (b"referer", None) => b"referer",
        (b"id", None) => b"x-request-id",
        (b"code", None) => b":status",
        _ => return None,
    };
    let value = headers.get(header)?;
    Some(match name {
        b"url_path" => value.slice(..value.iter().position(|byte| *byte == b'?').unwrap_or(value.len())),
        b"code" => Bytes::copy_from_slice(&std::str::from_utf8(value).ok()?.parse::<i64>().ok()?.to_le_bytes()),
        _ => value.clone(),
    })
}

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    const ENV: &str = "env";
    type C<'a> = Caller<'a, HostState>;
    linker.func_wrap(ENV, "proxy_log", |caller: C<'_>, level: i32, text: i32, length: i32| {
        to_status(
            HostCall::new(caller)?
                .with_guest_bytes((text, length), |text, host| log(host, level.cast_unsigned(), text)),
        )
    })?;
    linker.func_wrap(ENV, "proxy_get_log_level", |caller: C<'_>, at: i32| {
        to_status(HostCall::new(caller)?.write_number(at, LOG_LEVEL))
    })?;
    linker.func_wrap(ENV, "proxy_get_current_time_nanoseconds", |caller: C<'_>, at: i32| {
        to_status(HostCall::new(caller)?.write(at, &nanoseconds().to_le_bytes()))
    })?;
    linker.func_wrap(ENV, "proxy_set_tick_period_milliseconds", |caller: C<'_>, period: i32| {
        let period = Duration::from_millis(u64::from(period.cast_unsigned()));
        HostCall::new(caller)?.host().tick = (!period.is_zero()).then(|| period.max(TICK_MIN));
        Ok(0)
    })?;
    linker.func_wrap(ENV, "proxy_get_property", |caller: C<'_>, path: i32, length: i32, at: i32, length_at: i32| {
        let mut call = HostCall::new(caller)?;
        call.charge(PROPERTY_FUEL)?;
        let value = call.read((path, length)).and_then(|path| get_property(call.host(), &path));
        to_status(value.and_then(|value| call.copy_to_guest(&value, (at, length_at))))
    })?;
    // Ignored: nothing else would read a property that a plug-in sets.
    linker.func_wrap(ENV, "proxy_set_property", |_: i32, _: i32, _: i32, _: i32| 0)?;
    linker.func_wrap(ENV, "proxy_set_effective_context", |caller: C<'_>, context: i32| {
        let mut call = HostCall::new(caller)?;
        let host = call.host();
        if context != ROOT && !host.streams.contains_key(&context) {
            return Ok(AbiStatus::BadArgument as i32);
        }
        host.context = context;
        Ok(0)
    })?;
    // Ignored: a context is deleted as soon as its request ends.
    linker.func_wrap(ENV, "proxy_done", || 0)?;
    linker.func_wrap(ENV, "proxy_call_foreign_function", |_: i32, _: i32, _: i32, _: i32, _: i32, _: i32| {
        AbiStatus::NotFound as i32
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use isthmus_wire::plugin::Kind;

    use super::*;

    #[test]
    fn headers_are_readable_as_properties() {
        let mut stream = GuestStream::default();
        for (name, value) in [(":path", "/a?b"), (":authority", "shop"), ("x-a", "c")] {
            assert!(stream.request.headers.change(Kind::Add, name.as_bytes(), value.as_bytes()).is_ok());
        }
        assert!(stream.response.headers.change(Kind::Add, b":status", b"404").is_ok());
        for (path, expected) in [
            (&b"request\0path"[..], Some(&b"/a?b"[..])),
            (b"request\0url_path", Some(b"/a")),
            (b"request\0host", Some(b"shop")),
            (b"request\0headers\0x-a", Some(b"c")),
            (b"response\0code", Some(&404_i64.to_le_bytes())),
            (b"request\0headers", None),
            (b"source\0address", None),
            (b"", None),
        ] {
            assert_eq!(header_property(&stream, path).as_deref(), expected, "{}", String::from_utf8_lossy(path));
        }
    }
}
