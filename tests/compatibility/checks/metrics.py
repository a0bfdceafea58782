"""The metrics of the last release's gateway keep their names."""

import re

from .harness import Build, DemoCluster, get
from .state import require_kept


def metric_names(_build: Build, cluster: DemoCluster) -> set[str]:
    return set(re.findall(r"^# TYPE (\S+)", get(cluster.metrics, "/metrics"), re.MULTILINE))


def check(release: Build, present: Build) -> str:
    return f"{require_kept(metric_names, release, present)} metrics keep their names"
