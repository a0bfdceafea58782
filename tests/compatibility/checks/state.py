"""The state, configuration and manifests of any release's demo open whole."""

import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .commands import accepts
from .harness import Build, CheckFailed, DemoCluster, ask, call_all_services, demo, wait_for

# Returns a line for each thing that an upgrade must keep.
Observer = Callable[[Build, DemoCluster], set[str]]


def listing(build: Build, cluster: DemoCluster, noun: str) -> Any:
    plural = f"{noun}s"
    # The oldest releases have `services` in place of `service list`.
    command = (noun, "list") if accepts(build.isthmus, (noun, "list")) else (plural,)
    return json.loads(ask(build, cluster, *command, "-o", "json"))[plural]


def registry_facts(build: Build, cluster: DemoCluster) -> set[str]:
    tokens = listing(build, cluster, "token")
    members = listing(build, cluster, "cluster")
    services = listing(build, cluster, "service")

    return {
        *(f"token {token['id']}" for token in tokens),
        *(f"node {gateway['node']} in {member['name']}" for member in members for gateway in member["gateways"]),
        *(
            f"service {service['name']} of {backend['cluster']} at {service.get('vip')}"
            for service in services
            for backend in service["backends"]
        ),
    }


def require_subset(expected: set[str], found: set[str]) -> None:
    if lost := expected - found:
        raise CheckFailed(f"lost: {', '.join(sorted(lost))}")


def require_kept(observe: Observer, release: Build, present: Build) -> int:
    """Starts this build from the state of the release's demo. Returns the number of facts that it has kept."""
    with tempfile.TemporaryDirectory(prefix="isthmus-state-") as state:
        with demo(release, Path(state)) as clusters:
            wait_for(lambda: call_all_services(clusters))
            ask(release, clusters[0], "token", "create", "--cluster", "ap-south", "--ttl", "1d")
            before = observe(release, clusters[0])

        with demo(present, Path(state)) as clusters:
            wait_for(lambda: call_all_services(clusters))
            wait_for(lambda: require_subset(before, observe(present, clusters[0])))

    return len(before)


def check(release: Build, present: Build) -> str:
    return f"{require_kept(registry_facts, release, present)} tokens, gateways and exports are kept"
