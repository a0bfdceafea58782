//! The main loop, which handles incoming messages and ticks.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::to_plugin::Message as In;
use isthmus_wire::plugin::{Start, Started};

use crate::host::HostState;
use crate::link::DataPlaneLink;
use crate::plugin::{PluginVm, reason};
use crate::sandbox::Sandbox;

/// The shortest read timeout on the socket.
const SOON: Duration = Duration::from_millis(1);

/// Serves the data plane on standard input until it closes the socket.
pub(crate) fn serve() -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let link = DataPlaneLink::new(socket.try_clone()?);
    // Fails if standard input is not a socket.
    socket.peer_addr()?;
    let Err(error) = run(link, socket.try_clone()?) else { return Ok(()) };
    if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::UnexpectedEof) {
        return Ok(());
    }
    let mut link = DataPlaneLink::new(socket);
    link.send(0, Out::Failed(reason(&error)));
    link.flush()
}

fn wait_for_start(link: &mut DataPlaneLink, _: &Sandbox) -> wasmtime::Result<Start> {
    loop {
        match link.next()?.map(|message| message.message) {
            Some(Some(In::Start(start))) => return Ok(start),
            Some(_) => wasmtime::bail!("the first message has no plug-in"),
            None => link.wait(None)?,
        };
    }
}

fn run(mut link: DataPlaneLink, socket: UnixStream) -> wasmtime::Result<()> {
    let sandbox =
        Sandbox::enter(socket).map_err(|error| wasmtime::format_err!("cannot restrict its process: {error}"))?;
    let mut start = wait_for_start(&mut link, &sandbox)?;
    if start.memory_max > 0 {
        sandbox.limit_memory(start.memory_max)?;
    }
    let module = std::mem::take(&mut start.module);
    let mut plugin = PluginVm::start(&module, HostState::new(link, start))?;
    drop(module);
    plugin.host().link.send(0, Out::Started(Started { lacks_landlock: !sandbox.has_landlock }));
    let mut ticked = Instant::now();
    loop {
        while let Some(message) = plugin.host().link.next()? {
            plugin.take(message)?;
        }
        plugin.deliver_queued()?;
        let tick = plugin.host().tick;
        if tick.is_some_and(|tick| ticked.elapsed() >= tick) {
            plugin.tick()?;
            ticked = Instant::now();
        }
        // Messages may have arrived while the plug-in waited for a body.
        if let Some(message) = plugin.host().link.next()? {
            plugin.take(message)?;
            continue;
        }
        let left = plugin.host().tick.map(|tick| tick.saturating_sub(ticked.elapsed()));
        let left = if plugin.host().queued.is_empty() { left } else { Some(SOON) };
        // The socket is read on every iteration, even if ticks and queues keep the plug-in busy.
        plugin.host().link.wait(left.map(|left| left.max(SOON)))?;
    }
}
