"""Calls a function of Lambda's API once. frontends/sagemaker/src/functions/invocation.rs starts this, and reads its files.

The handler runs in a process of its own, so that a time-out, a crash or an exit always leaves an error.
"""

import importlib
import json
import logging
import math
import multiprocessing
import os
import sys
import tempfile
import time
import traceback
import zipfile
from decimal import Decimal
from pathlib import Path
from typing import Any

ANSWER_BYTES_MAX = 6 << 20
CODE_BYTES_MAX = 250 << 20


class Context:
    """The second argument of a handler."""

    def __init__(self, settings: dict[str, Any], arn: str) -> None:
        self.function_name, self.function_version = settings["FunctionName"], "$LATEST"
        self.invoked_function_arn, self.memory_limit_in_mb = arn, str(settings["MemorySize"])
        self.aws_request_id = self.log_stream_name = os.environ["COHORT_JOB"]
        self.log_group_name = f"/aws/lambda/{self.function_name}"
        self.identity = self.client_context = None
        self.deadline = time.monotonic() + settings["Timeout"]

    def get_remaining_time_in_millis(self) -> int:
        return max(0, int((self.deadline - time.monotonic()) * 1000))


def unpack(to: str) -> None:
    with zipfile.ZipFile("code.zip") as archive:
        size = sum(entry.file_size for entry in archive.infolist())
        if size > CODE_BYTES_MAX:
            raise ValueError(f"the code has {size} bytes, expected at most {CODE_BYTES_MAX}")
        for entry in archive.infolist():
            path = archive.extract(entry, to)
            if entry.external_attr >> 16 & 0o100:
                os.chmod(path, 0o755)


def typed(name: str, kind: str, value: Any) -> Any:
    """An output of a step in its declared type. As on AWS, a number can be read as a string."""
    text = value if isinstance(value, str) else json.dumps(value)
    try:
        if kind == "String":
            return text
        if kind == "Boolean":
            return {"true": True, "false": False}[text.lower()]
        number = Decimal(text)
        if kind == "Float" and math.isfinite(number):
            return float(number)
        if kind == "Integer" and abs(number) < 2**63 and number == int(number):
            return int(number)
    except (KeyError, ArithmeticError, ValueError):
        pass
    raise TypeError(f"the output `{name}` is {text!r:.80}, expected the type {kind}")


def plain(value: object) -> float:
    if isinstance(value, Decimal):
        return float(value)
    raise TypeError(f"the answer has a {type(value).__name__}, expected only what JSON can hold")


def report(folder: Path, kind: str, message: str, stack: list[str]) -> None:
    error = {"errorType": kind, "errorMessage": message[:100_000], "stackTrace": stack}
    (folder / "error.json").write_text(json.dumps(error))


def handle(call: dict[str, Any], event: str, code: str, folder: Path) -> None:
    settings = call["settings"]
    try:
        os.environ.update((settings.get("Environment") or {}).get("Variables") or {})
        os.environ.update(AWS_LAMBDA_FUNCTION_NAME=settings["FunctionName"], LAMBDA_TASK_ROOT=code)
        os.chdir(code)
        sys.path.insert(0, code)
        # Lambda's root logger has a handler, so functions only set its level.
        logging.basicConfig(format="[%(levelname)s] %(message)s")
        # The time of the import counts.
        context = Context(settings, call["arn"])
        module, _, name = settings["Handler"].replace("/", ".").rpartition(".")
        handler = getattr(importlib.import_module(module), name)
        result = handler(json.loads(event), context)
        answer = json.dumps(result, default=plain, allow_nan=False)
        if len(answer) > ANSWER_BYTES_MAX:
            raise ValueError(
                f"the answer has {len(answer)} bytes, expected at most {ANSWER_BYTES_MAX}"
            )
        if call["outputs"] is not None:
            found = json.loads(answer) if isinstance(result, dict) else {}
            kinds = {it["OutputName"]: it["OutputType"] for it in call["outputs"]}
            for key in kinds.keys() - found.keys():
                print(f"warning: the answer lacks the output `{key}`", file=sys.stderr)
            outputs = {key: typed(key, kinds[key], found[key]) for key in kinds if key in found}
            (folder / "outputs.json").write_text(json.dumps(outputs))
        (folder / "answer.json").write_text(answer)
    except Exception as error:  # noqa: BLE001
        stack = traceback.format_tb(error.__traceback__)[1:]
        sys.stderr.writelines(stack)
        report(folder, type(error).__name__, str(error), stack)
    sys.stdout.flush()
    sys.stderr.flush()
    # Lambda does not wait for the threads that a handler leaves.
    os._exit(0)


def main() -> None:
    call, event = json.loads(os.environ.pop("COHORT_CALL")), os.environ.pop("COHORT_EVENT")
    folder, seconds = Path(os.environ["CLUSTER_OUTPUT_DIR"]), call["settings"]["Timeout"]
    # A command that starts again finds its files.
    for former in folder.glob("*.json"):
        former.unlink()
    with tempfile.TemporaryDirectory() as code:
        try:
            unpack(code)
        except (zipfile.BadZipFile, ValueError, RuntimeError) as error:
            report(folder, "InvalidZipFileException", f"cannot unpack the code: {error}", [])
        else:
            context = multiprocessing.get_context("fork")
            process = context.Process(target=handle, args=(call, event, code, folder))
            process.start()
            process.join(seconds)
            if process.is_alive():
                process.kill()
                process.join()
                message = f"Task timed out after {seconds:.2f} seconds: raise its Timeout"
                report(folder, "Sandbox.Timedout", message, [])
            elif not any((folder / name).exists() for name in ("answer.json", "error.json")):
                message = f"the function has exited with {process.exitcode} before it answered"
                report(folder, "Runtime.ExitError", message, [])
    if (folder / "error.json").exists():
        failure = json.loads((folder / "error.json").read_text())
        sys.exit(" ".join(f"{failure['errorType']}: {failure['errorMessage']:.500}".split()))


if __name__ == "__main__":
    main()
