//! The binary `isthmus`: the command line, and on Linux also the gateway, the sidecar and the demo.

#[cfg(target_os = "linux")]
mod linux;

#[cfg(not(target_os = "linux"))]
use isthmus_cli::NoExtension as PlatformCommands;
#[cfg(target_os = "linux")]
use linux::LinuxCommands as PlatformCommands;

fn main() -> std::process::ExitCode {
    isthmus_cli::main::<PlatformCommands>()
}
