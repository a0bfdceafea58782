//! An instance of the plug-in, and the callbacks by which it sees requests.
//!
//! When a callback fails, its request fails, and a new instance starts. The other requests continue there, from their
//! headers.

use isthmus_wire::plugin::from_plugin::Message as Out;
use isthmus_wire::plugin::to_plugin::Message as In;
use isthmus_wire::plugin::{Answer, Part, Passed, ToPlugin};
use wasmtime::{
    Config, Engine, Instance, InstancePre, Module, OptLevel, Store, Trap, TypedFunc, WasmParams, WasmResults, bail,
};

use crate::calls::build_linker;
use crate::calls::other::LINES_MAX;
use crate::host::{Answered, HostState, PendingCall, ROOT};
use crate::stream::{Due, GuestStream, Message, MessageStage};

/// The fuel of one callback, in WebAssembly instructions: about 10 ms.
const CALLBACK_FUEL: u64 = 30_000_000;
/// The fuel for starting an instance, which includes reading the configuration: about a second.
const START_FUEL: u64 = 100 * CALLBACK_FUEL;
/// The most consecutive restarts when new instances fail while replaying the active requests.
const RESTARTS_MAX: usize = 8;
/// The exports by which a plug-in declares a supported ABI version.
const VERSIONS: [&str; 2] = ["proxy_abi_version_0_2_1", "proxy_abi_version_0_2_0"];

type Callback<P, R> = Option<TypedFunc<P, R>>;

/// The callbacks that an instance exports. A missing one does nothing.
struct Callbacks {
    create: Callback<(i32, i32), ()>,
    /// Index 0 is for requests, index 1 for responses.
    headers: [Callback<(i32, i32, i32), i32>; 2],
    body: [Callback<(i32, i32, i32), i32>; 2],
    trailers: [Callback<(i32, i32), i32>; 2],
    answered: Callback<(i32, i32, i32, i32, i32), ()>,
    grpc_received: Callback<(i32, i32, i32), ()>,
    grpc_closed: Callback<(i32, i32, i32), ()>,
    queue_ready: Callback<(i32, i32), ()>,
    tick: Callback<i32, ()>,
    done: Callback<i32, i32>,
    log: Callback<i32, ()>,
    delete: Callback<i32, ()>,
}

/// A running instance.
struct VmInstance {
    store: Store<HostState>,
    callbacks: Callbacks,
}

/// The plug-in, whose instance is replaced when it fails.
pub(crate) struct PluginVm {
    engine: Engine,
    module: InstancePre<HostState>,
    running: Option<VmInstance>,
}

fn exported_function<P: WasmParams, R: WasmResults>(
    instance: &Instance,
    store: &mut Store<HostState>,
    name: &str,
) -> Callback<P, R> {
    instance.get_typed_func(store, name).ok()
}

impl VmInstance {
    fn start(engine: &Engine, module: &InstancePre<HostState>, host: HostState) -> wasmtime::Result<Self> {
        let mut store = Store::new(engine, host);
        store.limiter(|host| host);
        let callbacks = Self::initialize(&mut store, module)?;
        Ok(Self { store, callbacks })
    }

    fn initialize(store: &mut Store<HostState>, module: &InstancePre<HostState>) -> wasmtime::Result<Callbacks> {
        store.set_fuel(START_FUEL)?;
        store.data_mut().context = ROOT;
        store.data_mut().lines_left = LINES_MAX;
        let instance = module.instantiate(&mut *store)?;
        let memory = instance.get_memory(&mut *store, "memory");
        let allocate = exported_function(&instance, store, "proxy_on_memory_allocate");
        let allocate = allocate.or_else(|| exported_function(&instance, store, "malloc"));
        let host = store.data_mut();
        host.memory = memory;
        host.allocate = allocate;
        // A WASI reactor exports `_initialize`, a WASI command `_start`.
        if let Some(initialize) = exported_function::<(), ()>(&instance, store, "_initialize") {
            initialize.call(&mut *store, ())?;
            if let Some(main) = exported_function::<(i32, i32), i32>(&instance, store, "main") {
                main.call(&mut *store, (0, 0))?;
            }
        } else if let Some(start) = exported_function::<(), ()>(&instance, store, "_start") {
            start.call(&mut *store, ())?;
        }
        let of_both = |name: &str| ["request", "response"].map(|of| format!("proxy_on_{of}_{name}"));
        let headers = of_both("headers");
        let body = of_both("body");
        let trailers = of_both("trailers");
        let callbacks = Callbacks {
            create: exported_function(&instance, store, "proxy_on_context_create"),
            headers: headers.map(|name| exported_function(&instance, store, &name)),
            body: body.map(|name| exported_function(&instance, store, &name)),
            trailers: trailers.map(|name| exported_function(&instance, store, &name)),
            answered: exported_function(&instance, store, "proxy_on_http_call_response"),
            grpc_received: exported_function(&instance, store, "proxy_on_grpc_receive"),
            grpc_closed: exported_function(&instance, store, "proxy_on_grpc_close"),
            queue_ready: exported_function(&instance, store, "proxy_on_queue_ready"),
            tick: exported_function(&instance, store, "proxy_on_tick"),
            done: exported_function(&instance, store, "proxy_on_done"),
            log: exported_function(&instance, store, "proxy_on_log"),
            delete: exported_function(&instance, store, "proxy_on_delete"),
        };
        if let Some(create) = &callbacks.create {
            create.call(&mut *store, (ROOT, 0))?;
        }
        let configuration = i32::try_from(store.data().start.configuration.len())?;
        for (name, length) in [("proxy_on_vm_start", 0), ("proxy_on_configure", configuration)] {
            let accepts = exported_function::<(i32, i32), i32>(&instance, store, name);
            if let Some(accepts) = accepts
                && accepts.call(&mut *store, (ROOT, length))? == 0
            {
                bail!("it refuses its configuration: {name} returned false");
            }
        }
        Ok(callbacks)
    }

    /// Calls the plug-in on behalf of a context.
    fn call<P: WasmParams, R: WasmResults>(
        store: &mut Store<HostState>,
        context: i32,
        callback: &Callback<P, R>,
        arguments: P,
    ) -> wasmtime::Result<Option<R>> {
        let Some(callback) = callback else { return Ok(None) };
        store.set_fuel(CALLBACK_FUEL)?;
        store.data_mut().context = context;
        store.data_mut().lines_left = LINES_MAX;
        callback.call(store, arguments).map(Some)
    }

    fn message(&mut self, context: i32, is_response: bool) -> Option<&mut Message> {
        self.store.data_mut().streams.get_mut(&context).map(|stream| stream.message(is_response))
    }

    /// Runs the callbacks that are due for a message, and reports the released parts to the data plane.
    fn advance(&mut self, context: i32, is_response: bool) -> wasmtime::Result<()> {
        let side = usize::from(is_response);
        while let Some(due) = self.message(context, is_response).and_then(Message::due) {
            let Self { store, callbacks } = self;
            let answer = match due {
                Due::Headers { count, is_end } => {
                    let arguments = (context, i32::try_from(count)?, i32::from(is_end));
                    Self::call(store, context, &callbacks.headers[side], arguments)?
                }
                Due::Body { is_end } => {
                    let length = store.data_mut().length(context, is_response)?;
                    let arguments = (context, i32::try_from(length)?, i32::from(is_end));
                    Self::call(store, context, &callbacks.body[side], arguments)?
                }
                Due::Trailers { count } => {
                    Self::call(store, context, &callbacks.trailers[side], (context, i32::try_from(count)?))?
                }
            };
            // Status 2 continues the headers without a body; removing the body is left to the plug-in.
            let is_of_headers = matches!(due, Due::Headers { .. });
            let pauses = answer.is_some_and(|answer| answer != 0 && !(answer == 2 && is_of_headers));
            self.message(context, is_response).into_iter().for_each(|message| message.answered(pauses));
        }
        self.send_passed(context, is_response)
    }

    fn send_passed(&mut self, context: i32, is_response: bool) -> wasmtime::Result<()> {
        let Some(message) = self.message(context, is_response) else { return Ok(()) };
        let passed = message.passed();
        let is_over = message.stage == MessageStage::Over;
        if let Some(passed) = passed {
            self.store.data_mut().link.send(HostState::number(context), Out::Passed(Passed { is_response, ..passed }));
        }
        if is_response && is_over { self.finish(context) } else { Ok(()) }
    }

    /// Ends a request.
    fn finish(&mut self, context: i32) -> wasmtime::Result<()> {
        let Self { store, callbacks } = self;
        if !store.data().streams.contains_key(&context) {
            return Ok(());
        }
        Self::call(store, context, &callbacks.done, context)?;
        store.data_mut().is_logging = true;
        let logged = Self::call(store, context, &callbacks.log, context);
        store.data_mut().is_logging = false;
        logged?;
        Self::call(store, context, &callbacks.delete, context)?;
        store.data_mut().streams.remove(&context);
        Ok(())
    }

    /// Creates a request's context in the instance.
    fn create(&mut self, context: i32) -> wasmtime::Result<()> {
        Self::call(&mut self.store, context, &self.callbacks.create, (context, ROOT))?;
        Ok(())
    }

    fn take(&mut self, context: i32, part: Part) -> wasmtime::Result<()> {
        let is_response = part.is_response;
        let is_new = !self.store.data().streams.contains_key(&context);
        if is_new {
            if part.headers.is_none() || is_response {
                // The response has ended before the request.
                let passed = Passed {
                    is_response,
                    body: true,
                    length: part.length,
                    trailers: part.trailers.is_some(),
                    // This part comes after all that the plug-in has seen.
                    parts: u32::MAX,
                    is_over: part.is_last,
                    ..Passed::default()
                };
                self.store.data_mut().link.send(HostState::number(context), Out::Passed(passed));
                return Ok(());
            }
            self.store.data_mut().streams.insert(context, GuestStream::default());
            self.create(context)?;
        }
        if !self.message(context, is_response).is_some_and(|message| message.take(part)) {
            bail!("the data plane sent malformed headers");
        }
        self.advance(context, is_response)
    }

    fn answer(&mut self, answer: &Answer) -> wasmtime::Result<()> {
        let Self { store, callbacks } = self;
        let host = store.data_mut();
        let Some(PendingCall { context: Some(context), is_grpc, .. }) = host.calls.remove(&answer.call) else {
            return Ok(());
        };
        if context != ROOT && !host.streams.contains_key(&context) {
            return Ok(());
        }
        let call = answer.call.cast_signed();
        let answered = Answered::of(answer);
        let lengths = [answered.headers.len(), answered.body.len(), answered.trailers.len()];
        let [headers, body, trailers] = lengths.map(|length| i32::try_from(length).unwrap_or(i32::MAX));
        let status = answered.grpc_status().0;
        host.answered = Some(answered);
        if !is_grpc {
            Self::call(store, context, &callbacks.answered, (context, call, headers, body, trailers))?;
        } else if status == 0 {
            Self::call(store, context, &callbacks.grpc_received, (context, call, body))?;
        } else {
            Self::call(store, context, &callbacks.grpc_closed, (context, call, status.cast_signed()))?;
        }
        self.store.data_mut().answered = None;
        self.advance(context, false)?;
        self.advance(context, true)
    }
}

impl VmInstance {
    /// Advances the messages that a callback of another context has resumed. An error includes the context that failed.
    fn pass_resumed(&mut self) -> Result<(), (i32, wasmtime::Error)> {
        while let Some((context, is_response)) = self.store.data_mut().resumed.pop_first() {
            self.advance(context, is_response).map_err(|error| (context, error))?;
        }
        Ok(())
    }

    /// Replays a request to a new instance, up to the point where the previous instance failed.
    fn replay(&mut self, context: i32) -> wasmtime::Result<()> {
        self.create(context)?;
        for is_response in [false, true] {
            let Some(message) = self.message(context, is_response) else { return Ok(()) };
            let count = message.headers.len();
            let has_passed = message.reset_for_replay();
            if has_passed {
                let Self { store, callbacks } = &mut *self;
                let count = i32::try_from(count)?;
                Self::call(store, context, &callbacks.headers[usize::from(is_response)], (context, count, 0))?;
                self.message(context, is_response).into_iter().for_each(Message::forget_changes);
            }
            self.advance(context, is_response)?;
        }
        Ok(())
    }

    fn replay_all(&mut self) -> Result<(), (i32, wasmtime::Error)> {
        let contexts: Vec<i32> = self.store.data().streams.keys().copied().collect();
        contexts.into_iter().try_for_each(|context| self.replay(context).map_err(|error| (context, error)))?;
        self.pass_resumed()
    }
}

impl PluginVm {
    /// Compiles a module and starts an instance.
    pub(crate) fn start(module: &[u8], host: HostState) -> wasmtime::Result<Self> {
        let mut config = Config::new();
        config.consume_fuel(true);
        // Copy-on-write would keep the initial memory in a file.
        config.memory_init_cow(false);
        // Skip Cranelift's optimizer in debug builds: it takes a third of the several seconds needed to compile a small
        // plug-in.
        if cfg!(debug_assertions) {
            config.cranelift_opt_level(OptLevel::None);
        }
        let engine = Engine::new(&config)?;
        let module = Module::new(&engine, module)?;
        if !VERSIONS.iter().any(|version| module.get_export(version).is_some()) {
            bail!("the module is not a plug-in for proxy-wasm 0.2, because it exports none of {}", VERSIONS.join(", "));
        }
        let mut linker = build_linker(&engine)?;
        // Language runtimes import many functions that are never called.
        linker.define_unknown_imports_as_traps(&module)?;
        let module = linker.instantiate_pre(&module)?;
        let running = Some(VmInstance::start(&engine, &module, host)?);
        Ok(Self { engine, module, running })
    }

    fn running_instance(&mut self) -> &mut VmInstance {
        self.running.as_mut().expect("one that fails is replaced at once")
    }

    pub(crate) fn host(&mut self) -> &mut HostState {
        self.running_instance().store.data_mut()
    }

    /// Handles a message from the data plane.
    pub(crate) fn take(&mut self, message: ToPlugin) -> wasmtime::Result<()> {
        let context = ROOT + message.stream.cast_signed();
        match message.message {
            Some(In::Part(part)) => self.run_in_context(context, |running| running.take(context, part)),
            Some(In::Answer(answer)) => self.run_in_context(context, |running| running.answer(&answer)),
            Some(In::Gone(_)) => self.run_in_context(context, |running| running.finish(context)),
            // The message is late, or from a later version.
            Some(In::Start(_) | In::Given(_)) | None => Ok(()),
        }
    }

    pub(crate) fn tick(&mut self) -> wasmtime::Result<()> {
        self.run_in_context(ROOT, |running| {
            let VmInstance { store, callbacks } = running;
            VmInstance::call(store, ROOT, &callbacks.tick, ROOT).map(|_| ())
        })
    }

    /// Calls `proxy_on_queue_ready` for each item enqueued so far.
    pub(crate) fn deliver_queued(&mut self) -> wasmtime::Result<()> {
        for _ in 0..self.host().queued.len() {
            // A failure of the instance clears the list.
            let Some(queue) = self.host().queued.pop_front() else { break };
            self.run_in_context(ROOT, |running| {
                let VmInstance { store, callbacks } = running;
                VmInstance::call(store, ROOT, &callbacks.queue_ready, (ROOT, queue)).map(|_| ())
            })?;
        }
        Ok(())
    }

    /// Runs `work` for a context. If the plug-in fails, a new instance continues without that request.
    fn run_in_context(
        &mut self,
        context: i32,
        work: impl FnOnce(&mut VmInstance) -> wasmtime::Result<()>,
    ) -> wasmtime::Result<()> {
        let running = self.running_instance();
        let done = work(running).map_err(|error| (context, error)).and_then(|()| running.pass_resumed());
        let Err(mut failed) = done else { return Ok(()) };
        for _ in 0..RESTARTS_MAX {
            let (context, error) = failed;
            // The data plane is gone.
            if error.is::<std::io::Error>() {
                return Err(error);
            }
            let running = self.running.take().expect("one that fails is replaced at once");
            let mut host = running.store.into_data();
            host.link.send(HostState::number(context), Out::Failed(reason(&error)));
            host.reset(context);
            let running = self.running.insert(VmInstance::start(&self.engine, &self.module, host)?);
            match running.replay_all() {
                Ok(()) => return Ok(()),
                Err(next) => failed = next,
            }
        }
        bail!("it fails at one request after the other: {}", reason(&failed.1))
    }
}

/// Returns a human-readable reason for a failure.
pub(crate) fn reason(error: &wasmtime::Error) -> String {
    match error.downcast_ref::<Trap>() {
        Some(Trap::OutOfFuel) => {
            format!(
                "it exceeded its limit of {CALLBACK_FUEL} instructions in one callback, or {START_FUEL} at its start"
            )
        }
        Some(Trap::UnreachableCodeReached) => "it panicked or aborted".to_owned(),
        Some(trap) => trap.to_string(),
        None => format!("{:#}", error.root_cause()),
    }
}
