//! Tests of the binary from a data plane's side, with messages over its standard input.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

use isthmus_tests::harness::HANG_GUARD;
use isthmus_wire::plugin::from_plugin::Message as FromMessage;
use isthmus_wire::plugin::to_plugin::Message as ToMessage;
use isthmus_wire::plugin::{FromPlugin, Part, Passed, Start, ToPlugin, Variable};
use prost::Message;

struct Program {
    process: Child,
    socket: UnixStream,
}

impl Program {
    /// Starts the binary with a plug-in in WebAssembly text format.
    fn start(plugin: &str) -> Self {
        let (socket, other) = UnixStream::pair().expect("a pair");
        socket.set_read_timeout(Some(HANG_GUARD)).expect("set");
        let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus-wasm"));
        let process = command.stdin(Stdio::from(OwnedFd::from(other))).spawn().expect("it runs");
        let mut program = Self { process, socket };
        let start = Start {
            module: wat::parse_str(plugin).expect("WebAssembly").into(),
            name: "shop/tested".to_owned(),
            configuration: "{}".into(),
            environment: vec![Variable { name: "LEVEL".to_owned(), value: "7".to_owned() }],
            memory_max: 128 << 20,
        };
        program.send(0, ToMessage::Start(start));
        program
    }

    fn send(&mut self, stream: u32, message: ToMessage) {
        let message = ToPlugin { stream, message: Some(message) }.encode_to_vec();
        let length = u32::try_from(message.len()).expect("short").to_le_bytes();
        self.socket.write_all(&[&length, &message[..]].concat()).expect("it reads");
    }

    fn receive(&mut self) -> (u32, FromMessage) {
        let mut length = [0; 4];
        self.socket.read_exact(&mut length).expect("a message");
        let mut message = vec![0; u32::from_le_bytes(length) as usize];
        self.socket.read_exact(&mut message).expect("a whole message");
        let message = FromPlugin::decode(&*message).expect("valid");
        (message.stream, message.message.expect("not empty"))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
        assert!(self.process.wait().expect("it ran").success(), "it ends with its socket");
    }
}

/// Returns a minimal plug-in with `more` added.
fn plugin(more: &str) -> String {
    format!("(module (memory (export \"memory\") 1) (func (export \"proxy_abi_version_0_2_1\")) {more})")
}

#[test]
fn wasi_module_reads_its_environment_and_writes_log_lines() {
    let mut program = Program::start(
        r#"(module
            (import "wasi_snapshot_preview1" "environ_get" (func $environment (param i32 i32) (result i32)))
            (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
            (memory (export "memory") 1)
            (func (export "proxy_abi_version_0_2_1"))
            (func (export "_start")
                (drop (call $environment (i32.const 0) (i32.const 64)))
                (i32.store (i32.const 8) (i32.const 64))
                (i32.store (i32.const 12) (i32.const 7))
                (drop (call $write (i32.const 2) (i32.const 8) (i32.const 1) (i32.const 16)))))"#,
    );
    let (_, FromMessage::Line(line)) = program.receive() else { unreachable!("it writes a line first") };
    assert_eq!((line.level, line.text.as_str()), (4, "LEVEL=7"));
    assert!(matches!(program.receive(), (0, FromMessage::Started(_))));
}

#[test]
fn the_process_is_restricted_before_it_reads_a_plugin() {
    let (socket, other) = UnixStream::pair().expect("a pair");
    let process = Command::new(env!("CARGO_BIN_EXE_isthmus-wasm")).stdin(Stdio::from(OwnedFd::from(other))).spawn();
    let mut program = Program { process: process.expect("it runs"), socket };
    // The start of a huge message, larger than the socket's buffer: once it is written, the process has begun to read.
    program.socket.write_all(&[0x7f; 4 << 20]).expect("it reads");
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{}/{file}", program.process.id())).expect("it runs");
    let status = read("status");
    assert!(status.contains("NoNewPrivs:\t1") && status.contains("Seccomp:\t2"), "{status}");
    let limits = read("limits");
    assert!(limits.lines().any(|line| line.starts_with("Max data size") && !line.contains("unlimited")), "{limits}");
}

#[test]
fn the_process_ends_with_its_socket_while_it_compiles() {
    let functions = "(func (param i32) (result i32) (loop (br_if 0 (local.get 0))) (local.get 0))".repeat(20_000);
    let mut program = Program::start(&plugin(&functions));
    // Only the write half is closed, so the process could still answer.
    program.socket.shutdown(std::net::Shutdown::Write).expect("open");
    let mut answer = Vec::new();
    let _ = program.socket.read_to_end(&mut answer);
    assert_eq!(answer, [0; 0]);
}

#[test]
fn a_plugin_gets_random_bytes() {
    let mut program = Program::start(
        r#"(module
            (import "wasi_snapshot_preview1" "random_get" (func $random (param i32 i32) (result i32)))
            (memory (export "memory") 1)
            (func (export "proxy_abi_version_0_2_1"))
            (func (export "_start")
                (drop (call $random (i32.const 0) (i32.const 1000)))
                (if (i64.eqz (i64.load (i32.const 992))) (then (unreachable)))))"#,
    );
    assert!(matches!(program.receive(), (0, FromMessage::Started(_))));
}

#[test]
fn a_module_that_cannot_start_reports_the_reason() {
    for (text, reason) in [
        ("(module)".to_owned(), "proxy-wasm"),
        // An unknown import only fails when it is called.
        (
            "(module (import \"env\" \"proxy_magic\" (func $magic)) (func (export \"proxy_abi_version_0_2_1\")) \
             (func (export \"_start\") (call $magic)))"
                .to_owned(),
            "proxy_magic",
        ),
        (plugin("(func (export \"proxy_on_configure\") (param i32 i32) (result i32) (i32.const 0))"), "refuses"),
        (plugin("(func (export \"_start\") (loop (br 0)))"), "instructions"),
        (plugin("(func (export \"_start\") (drop (memory.grow (i32.const 10000))))"), "32 MiB"),
    ] {
        let received = Program::start(&text).receive();
        assert!(matches!(&received, (0, FromMessage::Failed(why)) if why.contains(reason)), "{text}: {received:?}");
    }
}

#[test]
fn plugin_trap_fails_only_the_request_that_caused_it() {
    // The plug-in traps on requests without headers.
    let mut program = Program::start(&plugin(
        r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (if (i32.eqz (local.get 1)) (then (unreachable))) (i32.const 0))"#,
    ));
    assert!(matches!(program.receive(), (0, FromMessage::Started(_))));
    let headers = |count: u8| match count {
        0 => vec![0, 0, 0, 0],
        _ => vec![1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, b'a', 0, b'b', 0],
    };
    let part = |count| ToMessage::Part(Part { headers: Some(headers(count).into()), is_last: true, ..Part::default() });
    let passed = |is_response| {
        FromMessage::Passed(Passed { is_response, headers: true, parts: 1, is_over: true, ..Passed::default() })
    };
    program.send(1, part(1));
    assert_eq!(program.receive(), (1, passed(false)));
    program.send(2, part(0));
    assert!(matches!(program.receive(), (2, FromMessage::Failed(why)) if why.contains("aborted")));
    // The first request's response is handled by a new instance.
    let ToMessage::Part(response) = part(1) else { unreachable!("it is a part") };
    program.send(1, ToMessage::Part(Part { is_response: true, ..response }));
    assert_eq!(program.receive(), (1, passed(true)));
}
