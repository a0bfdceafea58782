"""Runs each check against the releases that it covers."""

import os
import subprocess
from argparse import ArgumentParser
from collections.abc import Callable
from functools import partial
from pathlib import Path

from . import commands, metrics, peers, refusal, state
from .harness import Build, CheckFailed

REPOSITORY = Path(__file__).resolve().parents[3]


def released(argument: str) -> list[str]:
    """Returns the lines that `.ci/released` prints. It explains its own failures."""
    done = subprocess.run([REPOSITORY / ".ci/released", argument], stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        raise SystemExit(done.returncode)
    return done.stdout.splitlines()


def present_build() -> Build:
    if binary := os.environ.get("ISTHMUS_TEST_BINARY"):
        return Build("this build", Path(binary).resolve().parent)

    if subprocess.run(["cargo", "build", "--locked"], cwd=REPOSITORY).returncode != 0:
        raise SystemExit(1)
    return Build("this build", REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "debug")


def release_build(commit: str) -> Build:
    return Build(commit, Path(released(commit)[0]))


def checks_for(commit: str, commits: list[str]) -> dict[str, Callable[[Build, Build], str]]:
    """Stored state opens from every release. All else is promised only for the last one."""
    if commit == commits[-1]:
        return {"state": state.check, "commands": commands.check, "metrics": metrics.check, "peers": peers.check}
    if commit == commits[-2]:
        return {"state": state.check, "refusal": partial(refusal.check, last=release_build(commits[-1]))}
    return {"state": state.check}


def main() -> int:
    commits = released("--list")
    parser = ArgumentParser(description="Checks this build against earlier releases.")
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help=f"by default all: {' '.join(commits)}")
    selected = parser.parse_args().commits or commits
    if unknown := [commit for commit in selected if commit not in commits]:
        parser.error(f"docs/reference/versions.md has no release {unknown[0]}: choose from {' '.join(commits)}")
    present = present_build()

    failures = 0
    for commit in selected:
        release = release_build(commit)
        for name, check in checks_for(commit, commits).items():
            try:
                print(f"{commit} {name}: {check(release, present)}", flush=True)
            except CheckFailed as failure:
                print(f"{commit} {name} FAILED: {failure}", flush=True)
                failures += 1

    return 1 if failures else 0
