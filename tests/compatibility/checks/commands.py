"""Every command and flag in the help of the last release is still accepted. Today's help need not show it."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from .harness import HANG_GUARD_SECS, Build, CheckFailed

PROGRAMS = ("isthmus", "isthmus-proxy")

# The words of a command, with at most one flag at their end.
Spelling = tuple[str, ...]

FLAG = re.compile(r"^ {2,}(?:-\w, )?(--[\w-]+)", re.MULTILINE)
# A heading such as `Commands:` or `Get started:`, and the indented lines below it.
SECTION = re.compile(r"^(?!Examples|Options|Arguments)[A-Z][a-z ]+:\n((?:  .*\n|\n)+)", re.MULTILINE)
COMMAND = re.compile(r"^  (\w[\w-]*)  ", re.MULTILINE)


def show_help(program: Path, words: list[str]) -> subprocess.CompletedProcess[str]:
    """`--help` ends every command before it does anything."""
    return subprocess.run([program, *words, "--help"], capture_output=True, text=True, timeout=HANG_GUARD_SECS)


def spellings(program: Path, command: Spelling = ()) -> Iterator[Spelling]:
    text = show_help(program, list(command)).stdout
    for flag in FLAG.findall(text):
        yield (*command, flag)

    for name in COMMAND.findall("".join(SECTION.findall(text))):
        if name != "help":
            yield (*command, name)
            yield from spellings(program, (*command, name))


def accepts(program: Path, spelling: Spelling) -> bool:
    # With a value of its own, no flag can take `--help` for its value.
    words = [f"{word}=x" if word.startswith("--") else word for word in spelling]
    errors = show_help(program, words).stderr
    return "unexpected argument" not in errors and "unrecognized subcommand" not in errors


def check(release: Build, present: Build) -> str:
    count = 0
    lost: list[str] = []
    for name in PROGRAMS:
        old = release.directory / name
        new = present.directory / name
        offered = set(spellings(old))
        if not offered or accepts(new, ("--no-such-flag",)):
            raise CheckFailed(f"the help or the errors of {name} have changed their form: adapt {__file__}")

        count += len(offered)
        # An example in the help can look like a flag, so the release has to accept it too.
        lost += [" ".join([name, *words]) for words in offered if not accepts(new, words) and accepts(old, words)]

    if lost:
        raise CheckFailed(f"not accepted: {', '.join(sorted(lost))}")
    return f"{count} commands and flags are accepted"
