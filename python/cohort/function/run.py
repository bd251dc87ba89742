"""Invokes a Lambda function once.

`frontends/sagemaker/src/functions/invocation.rs` starts this script and reads its output files. The handler runs in
a child process, so that a timeout, crash or exit is always reported as an error.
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

MAX_RESPONSE_BYTES = 6 << 20
MAX_CODE_BYTES = 250 << 20


class LambdaContext:
    """The `context` argument of a Lambda handler."""

    def __init__(self, settings: dict[str, Any], arn: str) -> None:
        self.function_name = settings["FunctionName"]
        self.function_version = "$LATEST"
        self.invoked_function_arn = arn
        self.memory_limit_in_mb = str(settings["MemorySize"])
        self.aws_request_id = self.log_stream_name = os.environ["COHORT_JOB"]
        self.log_group_name = f"/aws/lambda/{self.function_name}"
        self.identity = self.client_context = None
        self.deadline = time.monotonic() + settings["Timeout"]

    def get_remaining_time_in_millis(self) -> int:
        return max(0, int((self.deadline - time.monotonic()) * 1000))


def unpack(destination: str) -> None:
    with zipfile.ZipFile("code.zip") as archive:
        size = sum(entry.file_size for entry in archive.infolist())
        if size > MAX_CODE_BYTES:
            raise ValueError(f"the code has {size} bytes, expected at most {MAX_CODE_BYTES}")
        for entry in archive.infolist():
            path = archive.extract(entry, destination)
            # Restore the executable bit. Zip stores the Unix mode in the upper 16 bits.
            if entry.external_attr >> 16 & 0o100:
                os.chmod(path, 0o755)


def convert_output(name: str, kind: str, value: Any) -> Any:
    """Converts a pipeline step's output to its declared type. As on AWS, a number is a valid String."""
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


def encode_decimal(value: object) -> float:
    if isinstance(value, Decimal):
        return float(value)
    raise TypeError(
        f"the answer has a {type(value).__name__}, expected only JSON-serialisable values"
    )


def report(folder: Path, kind: str, message: str, stack: list[str]) -> None:
    error = {"errorType": kind, "errorMessage": message[:100_000], "stackTrace": stack}
    (folder / "error.json").write_text(json.dumps(error))


def invoke_handler(invocation: dict[str, Any], event: str, code_dir: str, output_dir: Path) -> None:
    settings = invocation["settings"]
    try:
        os.environ.update((settings.get("Environment") or {}).get("Variables") or {})
        os.environ.update(
            AWS_LAMBDA_FUNCTION_NAME=settings["FunctionName"], LAMBDA_TASK_ROOT=code_dir
        )
        os.chdir(code_dir)
        sys.path.insert(0, code_dir)
        # Lambda's root logger has a handler, so functions only set its level.
        logging.basicConfig(format="[%(levelname)s] %(message)s")

        # Start the clock now, since import time counts towards the timeout.
        context = LambdaContext(settings, invocation["arn"])
        module, _, name = settings["Handler"].replace("/", ".").rpartition(".")
        handler = getattr(importlib.import_module(module), name)
        result = handler(json.loads(event), context)

        response = json.dumps(result, default=encode_decimal, allow_nan=False)
        if len(response) > MAX_RESPONSE_BYTES:
            raise ValueError(
                f"the answer has {len(response)} bytes, expected at most {MAX_RESPONSE_BYTES}"
            )

        if invocation["outputs"] is not None:
            response_fields = json.loads(response) if isinstance(result, dict) else {}
            output_types = {it["OutputName"]: it["OutputType"] for it in invocation["outputs"]}
            for key in output_types.keys() - response_fields.keys():
                print(f"warning: the response is missing the output `{key}`", file=sys.stderr)
            outputs = {
                key: convert_output(key, output_types[key], response_fields[key])
                for key in output_types
                if key in response_fields
            }
            (output_dir / "outputs.json").write_text(json.dumps(outputs))
        (output_dir / "answer.json").write_text(response)
    except Exception as error:  # noqa: BLE001
        stack = traceback.format_tb(error.__traceback__)[1:]
        sys.stderr.writelines(stack)
        report(output_dir, type(error).__name__, str(error), stack)

    sys.stdout.flush()
    sys.stderr.flush()
    # Like Lambda, do not wait for threads that the handler left running.
    os._exit(0)


def main() -> None:
    invocation = json.loads(os.environ.pop("COHORT_CALL"))
    event = os.environ.pop("COHORT_EVENT")
    output_dir = Path(os.environ["CLUSTER_OUTPUT_DIR"])
    timeout_seconds = invocation["settings"]["Timeout"]

    # Remove the results of a previous attempt.
    for stale_file in output_dir.glob("*.json"):
        stale_file.unlink()

    with tempfile.TemporaryDirectory() as code_dir:
        try:
            unpack(code_dir)
        except (zipfile.BadZipFile, ValueError, RuntimeError) as error:
            report(output_dir, "InvalidZipFileException", f"cannot unpack the code: {error}", [])
        else:
            context = multiprocessing.get_context("fork")
            process = context.Process(
                target=invoke_handler, args=(invocation, event, code_dir, output_dir)
            )
            process.start()
            process.join(timeout_seconds)

            if process.is_alive():
                process.kill()
                process.join()
                message = f"Task timed out after {timeout_seconds:.2f} seconds: raise its Timeout"
                report(output_dir, "Sandbox.Timedout", message, [])
            elif not any((output_dir / name).exists() for name in ("answer.json", "error.json")):
                message = f"the function exited with {process.exitcode} before it responded"
                report(output_dir, "Runtime.ExitError", message, [])

    if (output_dir / "error.json").exists():
        failure = json.loads((output_dir / "error.json").read_text())
        sys.exit(" ".join(f"{failure['errorType']}: {failure['errorMessage']:.500}".split()))


if __name__ == "__main__":
    main()
