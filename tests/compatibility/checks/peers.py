"""Gateways of the last release and of this build work together while they are replaced in turn. The sidecars stay."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

from .harness import Build, call_all_services, demo, replaced_gateway, require_writes_and_calls, wait_for


def check(release: Build, present: Build) -> str:
    with ExitStack() as stack:
        state = stack.enter_context(tempfile.TemporaryDirectory(prefix="isthmus-peers-"))
        clusters = stack.enter_context(demo(release, Path(state)))
        wait_for(lambda: call_all_services(clusters))

        for cluster in clusters:
            stack.enter_context(replaced_gateway(cluster, present))
            require_writes_and_calls(present, clusters)

    return f"calls and writes work after each of {len(clusters)} gateways was replaced"
