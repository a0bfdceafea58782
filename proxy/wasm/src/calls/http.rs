//! Host functions for headers and bodies, for resuming a message, and for local responses.

use bytes::Bytes;
use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::{Kind, Reply};
use wasmtime::{Caller, Linker};

use super::{AbiStatus, Done, GuestSlice, HostCall, HostCallError, to_status};
use crate::headers::{Full, PluginHeaders};
use crate::host::{Answered, HostState};
use crate::stream::MessageStage;

/// The most body bytes that this process buffers for all requests together. Writes beyond it fail.
const BODIES_LEN_MAX: usize = 64 * 1024 * 1024;

/// Returns the headers or trailers for a proxy-wasm map type.
fn header_map(host: &mut HostState, kind: i32) -> Result<&mut PluginHeaders, AbiStatus> {
    let HostState { streams, context, answered, is_logging, .. } = host;
    // As in Envoy: while a request is logged, missing headers and trailers are no error.
    let absent = if *is_logging { AbiStatus::NotFound } else { AbiStatus::BadArgument };
    let stream = streams.get_mut(context);
    let answered = answered.as_mut();
    let headers = match kind {
        0 => stream.map(|stream| &mut stream.request.headers),
        1 => stream.and_then(|stream| stream.request.trailers.as_mut()),
        // Response headers do not exist before the response arrives.
        2 => stream
            .filter(|stream| stream.response.stage != MessageStage::Awaited)
            .map(|stream| &mut stream.response.headers),
        3 => stream.and_then(|stream| stream.response.trailers.as_mut()),
        4 | 6 => answered.map(|Answered { headers, .. }| headers),
        5 | 7 => answered.map(|Answered { trailers, .. }| trailers),
        _ => None,
    };
    headers.ok_or(absent)
}

/// Serializes a header map for the plug-in.
fn serialize_header_map(host: &mut HostState, kind: i32) -> Result<Vec<u8>, AbiStatus> {
    match header_map(host, kind) {
        Ok(headers) => Ok(headers.write()),
        Err(AbiStatus::NotFound) => Ok(PluginHeaders::default().write()),
        Err(status) => Err(status),
    }
}

fn change_header(mut call: HostCall<'_>, kind: i32, name: GuestSlice, value: GuestSlice, change: Kind) -> Done {
    let value = call.read(value)?;
    let count = header_map(call.host(), kind)?.len();
    call.charge(count)?;
    let changed = call.with_guest_bytes(name, |name, host| {
        header_map(host, kind)?.change(change, name, &value).map_err(|Full| AbiStatus::InternalFailure)
    })?;
    changed.map_err(HostCallError::Status)
}

/// Copies at most `max` bytes of a buffer, from `start`, to the plug-in.
fn copy_range_to_guest(call: &mut HostCall<'_>, whole: &[u8], start: i32, max: i32, at: GuestSlice) -> Done {
    let start = start.cast_unsigned() as usize;
    let max = max.cast_unsigned() as usize;
    let part = whole.get(start..).ok_or(AbiStatus::BadArgument)?;
    call.copy_to_guest(&part[..max.min(part.len())], at)
}

fn get_buffer(call: &mut HostCall<'_>, kind: i32, start: i32, max: i32, at: GuestSlice) -> Done {
    let host = call.host();
    let whole = match kind {
        0 | 1 => {
            // The buffer is taken and put back to avoid a copy.
            let whole = std::mem::take(host.buffered_body(kind == 1)?);
            let given = copy_range_to_guest(call, &whole, start, max, at);
            *call.host().buffered_body(kind == 1)? = whole;
            return given;
        }
        4 | 5 => host.answered.as_ref().map(|answered| answered.body.clone()),
        7 => Some(host.start.configuration.clone()),
        _ => None,
    };
    copy_range_to_guest(call, &whole.ok_or(AbiStatus::NotFound)?, start, max, at)
}

fn set_buffer(mut call: HostCall<'_>, kind: i32, start: i32, length: i32, bytes: GuestSlice) -> Done {
    let is_response = match kind {
        0 => false,
        1 => true,
        _ => return Err(AbiStatus::BadArgument.into()),
    };
    let bytes = call.read(bytes)?;
    let all = call.host().streams.len();
    call.charge(all)?;
    let host = call.host();
    let start = start.cast_unsigned() as usize;
    let length = length.cast_unsigned() as usize;
    if host.bodies_len() + bytes.len() > BODIES_LEN_MAX {
        return Err(AbiStatus::InternalFailure.into());
    }
    let context = host.context;
    let message = host.streams.get_mut(&context).ok_or(AbiStatus::BadArgument)?.message(is_response);
    message.is_written = true;
    // A body that is replaced entirely need not be fetched from the data plane.
    if start == 0 && length >= message.length() {
        message.content = bytes;
        message.covered = message.held;
        return Ok(());
    }
    let moved = host.buffered_body(is_response)?.len();
    call.charge_for(moved)?;
    let content = call.host().buffered_body(is_response)?;
    let start = start.min(content.len());
    let end = start.saturating_add(length).min(content.len());
    content.splice(start..end, bytes);
    Ok(())
}

/// Resumes a paused request or response.
fn resume(host: &mut HostState, kind: i32) -> Done {
    let context = host.context;
    let stream = host.streams.get_mut(&context).ok_or(AbiStatus::BadArgument)?;
    let is_response = match kind {
        0 => false,
        1 => true,
        _ => return Err(AbiStatus::BadArgument.into()),
    };
    stream.message(is_response).is_resumed = true;
    host.resumed.insert((context, is_response));
    Ok(())
}

/// Sends a local response in place of the application's. Status 0 aborts the request.
fn send_local_response(host: &mut HostState, reply: Reply) -> Done {
    let context = host.context;
    let stream = host.streams.get_mut(&context).ok_or(AbiStatus::BadArgument)?;
    let is_response = stream.response.stage != MessageStage::Awaited;
    let message = stream.message(is_response);
    if message.stage != MessageStage::Over {
        message.stage = MessageStage::Over;
        host.link.send(HostState::number(context), Out::Reply(Reply { is_response, ..reply }));
    }
    Ok(())
}

const ENV: &str = "env";
type HttpCaller<'a> = Caller<'a, HostState>;

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    link_headers(linker)?;
    link_messages(linker)
}

fn link_headers(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    linker.func_wrap(
        ENV,
        "proxy_get_header_map_pairs",
        |caller: HttpCaller<'_>, kind: i32, at: i32, length_at: i32| {
            let mut call = HostCall::new(caller)?;
            let pairs = serialize_header_map(call.host(), kind);
            to_status(
                pairs.map_err(HostCallError::Status).and_then(|pairs| call.copy_to_guest(&pairs, (at, length_at))),
            )
        },
    )?;
    linker.func_wrap(ENV, "proxy_get_header_map_size", |caller: HttpCaller<'_>, kind: i32, at: i32| {
        let mut call = HostCall::new(caller)?;
        let length = header_map(call.host(), kind).map(|headers| (headers.len(), headers.written_len()));
        to_status(length.map_err(HostCallError::Status).and_then(|(count, length)| {
            call.charge(count)?;
            call.write_number(at, u32::try_from(length).unwrap_or(u32::MAX))
        }))
    })?;
    linker.func_wrap(
        ENV,
        "proxy_set_header_map_pairs",
        |caller: HttpCaller<'_>, kind: i32, pairs: i32, length: i32| {
            let mut call = HostCall::new(caller)?;
            to_status(call.read((pairs, length)).and_then(|pairs| {
                let headers = PluginHeaders::read(&Bytes::from(pairs)).ok_or(AbiStatus::BadArgument)?;
                Ok(header_map(call.host(), kind)?.replace(headers).map_err(|Full| AbiStatus::InternalFailure)?)
            }))
        },
    )?;
    linker.func_wrap(
        ENV,
        "proxy_get_header_map_value",
        |caller: HttpCaller<'_>, kind: i32, name: i32, length: i32, at: i32, length_at: i32| {
            let mut call = HostCall::new(caller)?;
            let value = call.with_guest_bytes((name, length), |name, host| {
                header_map(host, kind).and_then(|headers| headers.get(name).cloned().ok_or(AbiStatus::NotFound))
            });
            to_status(value.and_then(|value| call.copy_to_guest(&value?, (at, length_at))))
        },
    )?;
    for (function, kind) in [("proxy_replace_header_map_value", Kind::Set), ("proxy_add_header_map_value", Kind::Add)] {
        linker.func_wrap(
            ENV,
            function,
            move |caller: HttpCaller<'_>, map: i32, name: i32, name_len: i32, value: i32, value_len: i32| {
                to_status(change_header(HostCall::new(caller)?, map, (name, name_len), (value, value_len), kind))
            },
        )?;
    }
    linker.func_wrap(
        ENV,
        "proxy_remove_header_map_value",
        |caller: HttpCaller<'_>, map: i32, name: i32, length: i32| {
            to_status(change_header(HostCall::new(caller)?, map, (name, length), (0, 0), Kind::Remove))
        },
    )?;
    Ok(())
}

fn link_messages(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    linker.func_wrap(
        ENV,
        "proxy_get_buffer_bytes",
        |caller: HttpCaller<'_>, kind: i32, start: i32, max: i32, at: i32, length_at: i32| {
            to_status(get_buffer(&mut HostCall::new(caller)?, kind, start, max, (at, length_at)))
        },
    )?;
    linker.func_wrap(
        ENV,
        "proxy_set_buffer_bytes",
        |caller: HttpCaller<'_>, kind: i32, start: i32, length: i32, bytes: i32, bytes_len: i32| {
            to_status(set_buffer(HostCall::new(caller)?, kind, start, length, (bytes, bytes_len)))
        },
    )?;
    linker.func_wrap(ENV, "proxy_continue_stream", |caller: HttpCaller<'_>, kind: i32| {
        to_status(resume(HostCall::new(caller)?.host(), kind))
    })?;
    linker.func_wrap(ENV, "proxy_close_stream", |caller: HttpCaller<'_>, _kind: i32| {
        to_status(send_local_response(HostCall::new(caller)?.host(), Reply { grpc_status: -1, ..Reply::default() }))
    })?;
    linker.func_wrap(
        ENV,
        "proxy_send_local_response",
        |caller: HttpCaller<'_>,
         status: i32,
         _details: i32,
         _details_len: i32,
         body: i32,
         body_len: i32,
         headers: i32,
         headers_len: i32,
         grpc_status: i32| {
            let mut call = HostCall::new(caller)?;
            to_status(call.read((body, body_len)).and_then(|body| {
                let headers = call.read((headers, headers_len))?.into();
                let status = status.cast_unsigned();
                send_local_response(
                    call.host(),
                    Reply { status, headers, body: body.into(), grpc_status, ..Reply::default() },
                )
            }))
        },
    )?;
    Ok(())
}
