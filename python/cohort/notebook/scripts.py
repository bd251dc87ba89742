"""Runs the scripts that prepare a notebook."""

import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from ..files import Refusal

# One that hangs would keep its GPUs for ever.
MINUTES_MAX = 30


def run(what: str, text: str, file: Path, folder: Path, variables: Mapping[str, str]) -> None:
    """Writes a script to `file`, and runs it in `folder`. Without a line `#!`, its first error ends it."""
    # As editors on Windows save it.
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    file.write_text(text, encoding="utf-8")
    first = text.partition("\n")[0]
    program = first[2:].split(maxsplit=1) if first.startswith("#!") else ["bash", "-e"]
    print(f"cluster: running {what}", file=sys.stderr)
    try:
        code = subprocess.call(
            [*program, file], cwd=folder, env=variables, timeout=MINUTES_MAX * 60
        )
    except subprocess.TimeoutExpired:
        advice = "start long work in the background, with `nohup … &`"
        raise Refusal(f"{what} has not ended within {MINUTES_MAX} minutes: {advice}") from None
    except OSError as error:
        raise Refusal(f"{what} cannot run with `{shlex.join(program)}`: {error.strerror}") from None
    if code:
        how = f"exit code {code}" if code > 0 else f"signal {-code}"
        raise Refusal(f"{what} has failed with {how}")
