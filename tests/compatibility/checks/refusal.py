"""An upgrade that skips the last release: the gateway and the sidecar left behind are refused, and the others go on."""

import re
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from .harness import (
    HANG_GUARD_SECS,
    Build,
    CheckFailed,
    DemoCluster,
    call_all_services,
    demo,
    replaced_gateway,
    replaced_sidecar,
    require_writes_and_calls,
    wait_for,
    write_everywhere,
)


def version_of(build: Build) -> str:
    output = subprocess.check_output([build.isthmus, "--version"], text=True, timeout=HANG_GUARD_SECS)
    return output.split()[1]


def require_remedy(logs: list[Path], step: str, subject: str = "") -> None:
    """Requires a line that mentions the subject, and says to upgrade to the version `step`."""
    # Until its own release, this build reports the last release's version, so the number alone proves nothing.
    remedy = re.compile(rf"\bupgrade\b.*\b{re.escape(step)}\b", re.IGNORECASE)
    lines = [line for log in logs for line in log.read_text().splitlines()]
    if not any(subject in line and remedy.search(line) for line in lines):
        raise CheckFailed(f"no line of {' or '.join(map(str, logs))} says to upgrade {subject or 'it'} to {step}")


def require_no_write(build: Build, cluster: DemoCluster) -> None:
    try:
        write_everywhere(build, [cluster])
    except CheckFailed:
        return
    raise CheckFailed(f"the gateway of {build.name} in {cluster.name} still writes to the registry")


def check(release: Build, present: Build, last: Build) -> str:
    step = version_of(last)
    with ExitStack() as stack:
        state = stack.enter_context(tempfile.TemporaryDirectory(prefix="isthmus-refusal-"))
        clusters = stack.enter_context(demo(release, Path(state)))
        wait_for(lambda: call_all_services(clusters))

        # The upgraded clusters are a quorum, and have every service that is called. No call needs their last sidecar.
        *upgraded, old_cluster = clusters
        *sidecars, old_sidecar = [sidecar for cluster in upgraded for sidecar in cluster.sidecars]
        gateway_logs = [stack.enter_context(replaced_gateway(cluster, present)) for cluster in upgraded]
        for sidecar in sidecars:
            stack.enter_context(replaced_sidecar(sidecar, present))
        require_writes_and_calls(present, upgraded)

        wait_for(lambda: require_remedy(gateway_logs, step, old_cluster.name))
        require_no_write(release, old_cluster)

        # After a restart, the refusal is the first failure that the sidecar logs.
        sidecar_log = stack.enter_context(replaced_sidecar(old_sidecar, release))
        wait_for(lambda: require_remedy([sidecar_log], step))

        require_writes_and_calls(present, upgraded)

    return f"a gateway and a sidecar are refused, with {step} as the step between, and the other members go on"
