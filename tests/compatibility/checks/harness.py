"""Finds the programs of a build, runs its demo, and calls the demo's services from outside."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, TypeVar

# The only deadline. It ends a hang, and says nothing about speed.
HANG_GUARD_SECS = 120
POLL_INTERVAL_SECS = 0.2
# The loopback addresses of the demos, clear of those of a demo that a user may have running.
ADDRESS_BLOCK = 100
LOG_TAIL_CHARS = 2000
# Calls must go on working after their first success.
CONFIRMATIONS = 5

Outcome = TypeVar("Outcome")


class CheckFailed(Exception):
    """Its message says which promise to the users of a release this build breaks."""


@dataclass(frozen=True)
class Build:
    name: str
    directory: Path

    @property
    def isthmus(self) -> Path:
        return self.directory / "isthmus"

    @property
    def proxy(self) -> Path:
        return self.directory / "isthmus-proxy"


@dataclass(frozen=True)
class DemoSidecar:
    config: Path
    pid: int


@dataclass(frozen=True)
class DemoCluster:
    """A cluster of `demo.json`. Addresses are HOST:PORT."""

    name: str
    config: Path
    admin_socket: str
    gateway_pid: int
    metrics: str
    gateway_proxy: str
    sidecar_proxy: str
    sidecars: tuple[DemoSidecar, ...]


def wait_for(attempt: Callable[[], Outcome]) -> Outcome:
    """Repeats the attempt while it fails. After the deadline, its last failure counts."""
    deadline = time.monotonic() + HANG_GUARD_SECS
    while True:
        try:
            return attempt()
        except CheckFailed:
            if time.monotonic() > deadline:
                raise
        time.sleep(POLL_INTERVAL_SECS)


@contextmanager
def running(command: list[str | Path], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs the command in the log's directory. If a check fails meanwhile, the failure shows the end of the log."""
    with open(log, "w") as output:
        process = subprocess.Popen(command, cwd=log.parent, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield process
    except CheckFailed as failure:
        raise CheckFailed(f"{failure}\n--- {log}\n{log.read_text()[-LOG_TAIL_CHARS:]}") from None
    finally:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(HANG_GUARD_SECS)
        except subprocess.TimeoutExpired:
            process.kill()
            raise


@contextmanager
def demo(build: Build, state: Path) -> Iterator[list[DemoCluster]]:
    # The demo writes this file when it is ready.
    document = state / "demo.json"
    document.unlink(missing_ok=True)

    command: list[str | Path] = [build.isthmus, "demo", "--state-dir", state, "--address-block", str(ADDRESS_BLOCK)]
    with running(command, state / "demo.log") as process:
        deadline = time.monotonic() + HANG_GUARD_SECS
        while not document.exists():
            if process.poll() is not None or time.monotonic() > deadline:
                raise CheckFailed(f"the demo of {build.name} does not start")
            time.sleep(POLL_INTERVAL_SECS)
        yield [parse_cluster(entry) for entry in json.loads(document.read_text())["clusters"]]


def parse_cluster(entry: dict[str, Any]) -> DemoCluster:
    host = entry["egress"].rpartition(":")[0]
    config = Path(entry["config"])
    sidecars = tuple(
        DemoSidecar(config.parent / "sidecars" / f"{workload['service']}.yaml", workload["sidecar_pid"])
        for workload in entry["workloads"]
    )

    return DemoCluster(
        name=entry["name"],
        config=config,
        admin_socket=entry["admin_socket"],
        gateway_pid=entry["gateway_pid"],
        metrics=f"{host}:15020",
        gateway_proxy=entry["egress"],
        sidecar_proxy=entry["workloads"][0]["outbound"],
        sidecars=sidecars,
    )


def require_ended(pid: int) -> None:
    # The process stays as a zombie, without a command line, until the demo collects it.
    with suppress(FileNotFoundError, ProcessLookupError):
        if Path(f"/proc/{pid}/cmdline").read_bytes():
            raise CheckFailed(f"the process {pid} of the demo does not end")


def stop(pid: int) -> None:
    """Stops a process of a demo. The demo does not start it again."""
    os.kill(pid, signal.SIGTERM)
    wait_for(lambda: require_ended(pid))


@contextmanager
def replaced_gateway(cluster: DemoCluster, build: Build) -> Iterator[Path]:
    """Runs the build's gateway in place of the demo's, and yields the path of its log."""
    stop(cluster.gateway_pid)
    log = cluster.config.with_suffix(".log")
    with running([build.isthmus, "gateway", "--config", cluster.config], log):
        yield log


@contextmanager
def replaced_sidecar(sidecar: DemoSidecar, build: Build) -> Iterator[Path]:
    """Runs the build's sidecar in place of the demo's, and yields the path of its log."""
    stop(sidecar.pid)
    log = sidecar.config.with_suffix(".log")
    with running([build.proxy, "--config", sidecar.config], log):
        yield log


def ask(build: Build, cluster: DemoCluster, *arguments: str) -> str:
    """Runs a command of the build against the cluster's gateway, and returns its output."""
    command: list[str | Path] = [build.isthmus, "--admin", f"unix:{cluster.admin_socket}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_GUARD_SECS)
    if done.returncode != 0:
        raise CheckFailed(f"`isthmus {' '.join(arguments)}` of {build.name} fails in {cluster.name}: {done.stderr}")
    return done.stdout


def get(address: str, target: str) -> str:
    """Returns the body of a response with the status 200. For a proxy, the target is a URL."""
    connection = HTTPConnection(address, timeout=HANG_GUARD_SECS)
    try:
        connection.request("GET", target)
        response = connection.getresponse()
        body = response.read().decode()
    except (OSError, HTTPException) as error:
        raise CheckFailed(f"GET {target} at {address} fails: {error!r}") from error
    finally:
        connection.close()

    if response.status != 200:
        raise CheckFailed(f"GET {target} at {address} gets {response.status}: {body}")
    return body


def call_all_services(clusters: list[DemoCluster]) -> None:
    """Calls a service of every cluster and one of the first, with and without a sidecar."""
    for cluster in clusters:
        for proxy in (cluster.gateway_proxy, cluster.sidecar_proxy):
            for service in ("reviews", "details"):
                get(proxy, f"http://{service}.shop.svc.clusterset.local:9080/")


def write_everywhere(build: Build, clusters: list[DemoCluster]) -> None:
    for cluster in clusters:
        ask(build, cluster, "token", "create", "--cluster", cluster.name, "--ttl", "1m")


def require_writes_and_calls(build: Build, clusters: list[DemoCluster]) -> None:
    wait_for(lambda: write_everywhere(build, clusters))
    wait_for(lambda: call_all_services(clusters))
    for _ in range(CONFIRMATIONS):
        call_all_services(clusters)
