"""The first process of a host. It gives the host a file system of its own, and keeps its programs running."""

import os
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from urllib.request import urlopen

from . import cgroups
from .configuration import programs
from .layout import STATE
from .processes import run
from .topology import Host

# The kubelet would set these for the whole machine. It finds files with its values instead, and changes nothing.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}

# The other programs would only fail until the API server is ready.
EARLY_PROGRAMS = ("etcd", "containerd", "apiserver")
# With kubeadm's leader election, these exit when they lose the API server. A controller manager that stayed would
# retry its watches for a minute or more, miss the heartbeats of the nodes meanwhile, and mark all pods as not ready.
ELECTED_PROGRAMS = ("controller-manager", "scheduler")
BOOT_INTERVAL_SECS = 0.2
SUPERVISION_INTERVAL_SECS = 1
RESTART_DELAY_SECS = 1
READINESS_TIMEOUT_SECS = 5


def stop_mark(host: Host, program: str) -> Path:
    """Returns the file that keeps a program stopped while it exists."""
    return host.home / f"stopped-{program}"


def serve(host: Host) -> None:
    cgroups.join(host)
    socket.sethostname(host.name)
    mount_sysfs(host)
    mask_sysctls(host)
    mount_own_directories(host)
    # Containers can ask for later mounts of a volume. This comes last, so that no mount above is repeated elsewhere.
    run("mount", "--make-rshared", "/")

    Supervisor(host).serve()


def mount_sysfs(host: Host) -> None:
    """/sys shows the network namespace of the process that mounted it. The control groups below it have to stay."""
    parking = host.home / "sys"
    parking.mkdir(exist_ok=True)
    run("mount", "--rbind", cgroups.MOUNT, parking)
    run("mount", "-t", "sysfs", "sysfs", "/sys")
    run("mount", "--rbind", parking, cgroups.MOUNT)
    run("umount", "--lazy", parking)


def mask_sysctls(host: Host) -> None:
    for name, value in KUBELET_SYSCTLS.items():
        mask = host.home / "sysctl" / name
        mask.parent.mkdir(parents=True, exist_ok=True)
        mask.write_text(f"{value}\n")
        run("mount", "--bind", mask, f"/proc/sys/{name}")


def mount_own_directories(host: Host) -> None:
    """Programs take /var/lib/kubelet, /var/log/containers and /run/containerd for granted."""
    (host.home / "lib").mkdir(exist_ok=True)
    (host.home / "log").mkdir(exist_ok=True)
    if STATE.is_relative_to("/var/lib"):
        state_on_host = host.home / "lib" / STATE.relative_to("/var/lib")
        state_on_host.mkdir(parents=True, exist_ok=True)
        run("mount", "--bind", STATE, state_on_host)

    run("mount", "--rbind", host.home / "lib", "/var/lib")
    run("mount", "--bind", host.home / "log", "/var/log")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")


def ended_children() -> Iterator[tuple[int, int]]:
    """Yields the ID and the exit code of each child that has ended. The host's orphans are among them."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        yield pid, os.waitstatus_to_exitcode(status)


class Supervisor:
    def __init__(self, host: Host) -> None:
        self.host = host
        self.programs = programs(host)
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.restart_at = dict.fromkeys(self.programs, 0.0)
        # Whether the API server has been ready since its last start.
        self.has_api_server = False
        self.tls = ssl.create_default_context(cafile=host.cluster.credentials / "pki/ca.crt")

    def serve(self) -> None:
        has_booted = False
        while True:
            self.reap()
            self.has_api_server = self.has_api_server or self.api_server_is_ready()
            has_booted = has_booted or self.has_api_server
            for name in self.programs:
                if has_booted or name in EARLY_PROGRAMS:
                    self.reconcile(name)
            time.sleep(SUPERVISION_INTERVAL_SECS if has_booted else BOOT_INTERVAL_SECS)

    def api_server_is_ready(self) -> bool:
        url = f"https://{self.host.cluster.control_plane.address}:6443/readyz"
        try:
            urlopen(url, context=self.tls, timeout=READINESS_TIMEOUT_SECS).close()
        except (OSError, HTTPException):
            return False
        return True

    def reap(self) -> None:
        names = {process.pid: name for name, process in self.running.items()}
        for pid, exit_code in ended_children():
            if name := names.get(pid):
                self.record_end(name, exit_code)

    def record_end(self, name: str, exit_code: int) -> None:
        print(f"{time.strftime('%T')} {name} ended with status {exit_code}", flush=True)
        del self.running[name]
        self.restart_at[name] = time.monotonic() + RESTART_DELAY_SECS
        if name == "apiserver":
            self.has_api_server = False

    def reconcile(self, name: str) -> None:
        process = self.running.get(name)
        is_stopped = stop_mark(self.host, name).exists()
        is_wanted = not is_stopped and (self.has_api_server or name not in ELECTED_PROGRAMS)

        if process and not is_wanted:
            process.kill()
            self.record_end(name, process.wait())
        elif not process and is_wanted and time.monotonic() >= self.restart_at[name]:
            with open(f"/var/log/{name}.log", "a") as log:
                self.running[name] = subprocess.Popen(
                    self.programs[name], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
                )
