//! Outbound HTTP and gRPC calls of the plug-in, which the data plane sends for it.

use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::{Call as Sent, Kind};
use prost::Message;
use wasmtime::{Caller, Linker};

use super::{AbiStatus, Done, HostCall, HostCallError, to_status};
use crate::headers::{Full, PluginHeaders};
use crate::host::{HostState, PendingCall as Waiting};

/// The most pending calls of one plug-in, and their total size in bytes.
const CALLS_MAX: usize = 1_024;
const CALLS_LEN_MAX: usize = 16 * 1024 * 1024;
/// The longest timeout of a call, in milliseconds.
const TIMEOUT_MAX: u32 = 60_000;

/// Sends a call, and writes its id to the plug-in's memory at `at`.
fn dispatch_call(mut call: HostCall<'_>, sent: Sent, at: i32) -> Done {
    let count = call.host().calls.len();
    call.charge(count)?;
    let length = sent.encoded_len();
    let host = call.host();
    let total = length + host.calls.values().map(|call| call.length).sum::<usize>();
    if count >= CALLS_MAX || total > CALLS_LEN_MAX {
        return Err(AbiStatus::InternalFailure.into());
    }
    host.next_call += 1;
    let number = host.next_call;
    host.calls.insert(number, Waiting { context: Some(host.context), is_grpc: sent.is_grpc, length });
    let timeout = sent.timeout.min(TIMEOUT_MAX);
    host.link.send(HostState::number(host.context), Out::Call(Sent { call: number, timeout, ..sent }));
    call.write_number(at, number)
}

fn decode_utf8(bytes: Vec<u8>) -> Result<String, HostCallError> {
    String::from_utf8(bytes).map_err(|_| AbiStatus::BadArgument.into())
}

const ENV: &str = "env";
type UpstreamCaller<'a> = Caller<'a, HostState>;

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    link_http(linker)?;
    link_grpc(linker)?;
    link_streams(linker)
}

fn link_http(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    linker.func_wrap(
        ENV,
        "proxy_http_call",
        |caller: UpstreamCaller<'_>,
         upstream: i32,
         upstream_len: i32,
         headers: i32,
         headers_len: i32,
         body: i32,
         body_len: i32,
         trailers: i32,
         trailers_len: i32,
         timeout: i32,
         at: i32| {
            let mut call = HostCall::new(caller)?;
            let mut sent = || {
                Ok(Sent {
                    upstream: decode_utf8(call.read((upstream, upstream_len))?)?,
                    headers: call.read((headers, headers_len))?.into(),
                    body: call.read((body, body_len))?.into(),
                    trailers: call.read((trailers, trailers_len))?.into(),
                    timeout: timeout.cast_unsigned(),
                    ..Sent::default()
                })
            };
            to_status(sent().and_then(|sent| dispatch_call(call, sent, at)))
        },
    )?;
    Ok(())
}

fn link_grpc(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    linker.func_wrap(
        ENV,
        "proxy_grpc_call",
        |caller: UpstreamCaller<'_>,
         upstream: i32,
         upstream_len: i32,
         service: i32,
         service_len: i32,
         method: i32,
         method_len: i32,
         metadata: i32,
         metadata_len: i32,
         message: i32,
         message_len: i32,
         timeout: i32,
         at: i32| {
            let mut call = HostCall::new(caller)?;
            let mut sent = || {
                let service = decode_utf8(call.read((service, service_len))?)?;
                let method = decode_utf8(call.read((method, method_len))?)?;
                let metadata = PluginHeaders::read(&call.read((metadata, metadata_len))?.into());
                let mut headers = metadata.ok_or(AbiStatus::BadArgument)?;
                let path = format!("/{service}/{method}");
                headers.change(Kind::Set, b":path", path.as_bytes()).map_err(|Full| AbiStatus::BadArgument)?;
                Ok(Sent {
                    upstream: decode_utf8(call.read((upstream, upstream_len))?)?,
                    headers: headers.write().into(),
                    body: call.read((message, message_len))?.into(),
                    timeout: timeout.cast_unsigned(),
                    is_grpc: true,
                    ..Sent::default()
                })
            };
            to_status(sent().and_then(|sent| dispatch_call(call, sent, at)))
        },
    )?;
    Ok(())
}

fn link_streams(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    linker.func_wrap(ENV, "proxy_grpc_cancel", |caller: UpstreamCaller<'_>, number: i32| {
        let mut call = HostCall::new(caller)?;
        let cancelled = call.host().calls.get_mut(&number.cast_unsigned()).and_then(|call| call.context.take());
        to_status(cancelled.map(|_| ()).ok_or(HostCallError::Status(AbiStatus::NotFound)))
    })?;
    // gRPC streams are not supported, so no plug-in ever has a stream id.
    linker.func_wrap(
        ENV,
        "proxy_grpc_stream",
        |_: i32, _: i32, _: i32, _: i32, _: i32, _: i32, _: i32, _: i32, _: i32| AbiStatus::InternalFailure as i32,
    )?;
    linker.func_wrap(ENV, "proxy_grpc_send", |_: i32, _: i32, _: i32, _: i32| AbiStatus::NotFound as i32)?;
    linker.func_wrap(ENV, "proxy_grpc_close", |_: i32| AbiStatus::NotFound as i32)?;
    linker.func_wrap(
        ENV,
        "proxy_get_status",
        |caller: UpstreamCaller<'_>, code_at: i32, at: i32, length_at: i32| {
            let mut call = HostCall::new(caller)?;
            let (code, message) = match &call.host().answered {
                Some(answered) => {
                    let (code, message) = answered.grpc_status();
                    (code, message.to_vec())
                }
                None => (0, Vec::new()),
            };
            to_status(call.write_number(code_at, code).and_then(|()| call.copy_to_guest(&message, (at, length_at))))
        },
    )?;
    Ok(())
}
