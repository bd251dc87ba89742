"""Runs the scripts that prepare a notebook."""

import shlex
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from ..files import InputError

# Without a timeout, a hanging script would hold its GPUs forever.
TIMEOUT_MINUTES = 30


def run(
    description: str, text: str, file: Path, folder: Path, variables: Mapping[str, str]
) -> None:
    """Writes a script to `file` and runs it in `folder`. Without a shebang, it runs with `bash -e`."""
    # Remove the BOM and CRLF line endings that Windows editors add.
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    file.write_text(text, encoding="utf-8")

    first_line = text.partition("\n")[0]
    interpreter = (
        first_line[2:].split(maxsplit=1) if first_line.startswith("#!") else ["bash", "-e"]
    )
    print(f"cluster: running {description}", file=sys.stderr)
    try:
        exit_code = subprocess.call(
            [*interpreter, file], cwd=folder, env=variables, timeout=TIMEOUT_MINUTES * 60
        )
    except subprocess.TimeoutExpired:
        advice = "start long work in the background, with `nohup … &`"
        raise InputError(
            f"{description} has not ended within {TIMEOUT_MINUTES} minutes: {advice}"
        ) from None
    except OSError as error:
        raise InputError(
            f"{description} cannot run with `{shlex.join(interpreter)}`: {error.strerror}"
        ) from None

    if exit_code:
        exit_reason = f"exit code {exit_code}" if exit_code > 0 else f"signal {-exit_code}"
        raise InputError(f"{description} has failed with {exit_reason}")
