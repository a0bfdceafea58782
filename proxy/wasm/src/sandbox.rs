//! The sandbox of this process. It is entered before a plug-in is read, because a plug-in could take over the process
//! through a bug in the compiler or the engine.
//!
//! Inside, the process can only compute and use its existing socket. The seccomp filter alone blocks access to files,
//! the network and other processes. Landlock is a second barrier, where the kernel has it.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Barrier};

use isthmus_wire::plugin::MEMORY_MAX;
use landlock::{ABI, Access, AccessFs, AccessNet, Ruleset, RulesetAttr, RulesetStatus, Scope};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    apply_filter_all_threads,
};

/// The latest version of Landlock that is used. Older kernels enforce the part that they know.
const LANDLOCK: ABI = ABI::V6;

/// The allowed system calls. None of them creates a file descriptor or a process, or names a file or another process.
const SYSTEM_CALLS: &[libc::c_long] = &[
    // The socket, and its timeout.
    libc::SYS_recvfrom,
    libc::SYS_sendto,
    libc::SYS_read,
    libc::SYS_write,
    libc::SYS_setsockopt,
    libc::SYS_ppoll,
    libc::SYS_close,
    // Memory, and compiled code in it.
    libc::SYS_brk,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_madvise,
    libc::SYS_membarrier,
    libc::SYS_futex,
    // Traps of WebAssembly are signals.
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sigaltstack,
    libc::SYS_restart_syscall,
    libc::SYS_clock_gettime,
    libc::SYS_getrandom,
    libc::SYS_exit,
    libc::SYS_exit_group,
];

/// Proves that this process is restricted.
pub(crate) struct Sandbox {
    /// Whether the kernel enforces Landlock.
    pub(crate) has_landlock: bool,
}

impl Sandbox {
    /// Restricts this process irreversibly. The process must be single-threaded. It exits as soon as the data plane
    /// closes `socket`, even during compilation, because a data plane cannot kill a process of another unit.
    pub(crate) fn enter(socket: UnixStream) -> wasmtime::Result<Self> {
        // Makes the OOM killer choose this process before the data plane. Not every container has the file.
        let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
        // Only threads that start later inherit Landlock's rules.
        let has_landlock = forbid_files()?;
        exit_on_close(socket)?;
        limit_resources()?;
        filter_system_calls()?;
        Ok(Self { has_landlock })
    }

    /// Lowers the limit for memory.
    pub(crate) fn limit_memory(&self, bytes: u64) -> wasmtime::Result<()> {
        limit(Resource::Data, bytes)
    }
}

fn exit_on_close(socket: UnixStream) -> std::io::Result<()> {
    let running = Arc::new(Barrier::new(2));
    let started = running.clone();
    std::thread::Builder::new().spawn(move || {
        started.wait();
        while poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], None) == Err(Errno::INTR) {}
        std::process::exit(0);
    })?;
    // The start of a thread needs system calls that the filter refuses.
    running.wait();
    Ok(())
}

fn limit_resources() -> wasmtime::Result<()> {
    // `Data` counts writable memory, not the gigabytes of address space that the engine reserves.
    limit(Resource::Data, MEMORY_MAX)?;
    [Resource::Core, Resource::Nproc, Resource::Memlock].into_iter().try_for_each(|resource| limit(resource, 0))
}

/// Sets a hard limit, unless the process was started with a lower one.
fn limit(resource: Resource, most: u64) -> wasmtime::Result<()> {
    let most = Some(getrlimit(resource).maximum.map_or(most, |given| given.min(most)));
    Ok(setrlimit(resource, Rlimit { current: most, maximum: most })?)
}

/// Applies rules that allow nothing: no file, no TCP port, no signal to others. Returns whether the kernel enforces
/// them.
fn forbid_files() -> wasmtime::Result<bool> {
    let rules = Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK))?
        .handle_access(AccessNet::from_all(LANDLOCK))?
        .scope(Scope::from_all(LANDLOCK))?;
    Ok(rules.create()?.restrict_self()?.ruleset != RulesetStatus::NotEnforced)
}

/// Installs the seccomp filter. Other calls fail with `EPERM` instead of killing the process, because C libraries try
/// some that they can do without.
fn filter_system_calls() -> wasmtime::Result<()> {
    let mut allowed: BTreeMap<i64, _> = SYSTEM_CALLS.iter().map(|call| (*call, Vec::new())).collect();
    // `prlimit64` is allowed only for pid 0, the process itself.
    let is_own = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 0)?;
    allowed.insert(libc::SYS_prlimit64, vec![SeccompRule::new(vec![is_own])?]);
    let refused = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    let filter = SeccompFilter::new(allowed, refused, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    Ok(apply_filter_all_threads(&BpfProgram::try_from(filter)?)?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::net::{TcpListener, UdpSocket};
    use std::os::unix::net::UnixDatagram;
    use std::process::Command;

    use rustix::process::{getppid, test_kill_process};

    use super::*;

    /// The environment variable that marks the child process. The test needs one, because a sandbox cannot be left.
    const INSIDE: &str = "ISTHMUS_TEST_INSIDE_SANDBOX";

    #[test]
    fn sandbox_denies_files_sockets_processes_and_large_allocations() {
        let own = std::env::current_exe().expect("the test's program");
        if std::env::var_os(INSIDE).is_none() {
            let name = "sandbox::tests::sandbox_denies_files_sockets_processes_and_large_allocations";
            let output = Command::new(own).args(["--exact", name]).env(INSIDE, "1").output().expect("it runs");
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && printed.contains("1 passed"), "{output:?}");
            return;
        }
        let parent = getppid().expect("the test started it");
        let attempts = || {
            [
                ("a file", File::open(&own).is_ok()),
                ("a TCP socket", TcpListener::bind("127.0.0.1:0").is_ok()),
                ("a UDP socket", UdpSocket::bind("127.0.0.1:0").is_ok()),
                ("a Unix socket", UnixDatagram::unbound().is_ok()),
                ("a process", Command::new("true").status().is_ok()),
                // Join the thread, because libc aborts if the seccomp filter is applied to a thread that is still
                // starting.
                ("a thread", std::thread::Builder::new().spawn(|| ()).map(std::thread::JoinHandle::join).is_ok()),
                ("a signal", test_kill_process(parent).is_ok()),
                ("much memory", Vec::<u8>::new().try_reserve(512 << 20).is_ok()),
            ]
        };
        assert!(attempts().iter().all(|(_, succeeds)| *succeeds), "outside: {:?}", attempts());
        let (socket, other) = UnixStream::pair().expect("a pair");
        Sandbox::enter(socket).expect("the kernel has seccomp").limit_memory(256 << 20).expect("lowered");
        assert!(attempts().iter().all(|(_, succeeds)| !succeeds), "inside: {:?}", attempts());
        // Closing this end would make the process exit before the test harness reports.
        std::mem::forget(other);
    }
}
