"""The parts `check` and `kernels`, which run Cohort's own GPU tools and keep their output."""

from collections import Counter

from gpu.inputs import Inputs
from gpu.jobs import parse_json_lines
from gpu.tasks import BenchError, Task, tail


def check_gpu(task: Task, inputs: Inputs) -> None:
    # Other parts share the GPU, so the speed test is short, and its figures are too low.
    options = ["--time=1s", *["--max-size=1KiB"] * inputs.host.is_rehearsal]
    result = task.try_run([inputs.host.file("cluster"), "--json", "check", "gpu", *options])
    documents = [it for it in parse_json_lines(result.stdout) if "checks" in it]
    if not documents:
        raise BenchError(f"it has printed no report\n{tail(result.stdout + result.stderr)}")

    checks = documents[-1]["checks"]
    task.report.record(task.name, documents[-1])
    lines = [f"{it['state']}: {it['name']}: {it.get('detail')}" for it in checks]
    task.report.attach("cluster check gpu", "\n".join(lines))
    counts = Counter(check["state"] for check in checks)
    note = ", ".join(f"{count} {state}" for state, count in counts.items())
    task.report.check("`cluster check gpu` passes", result.returncode == 0, note)


def run_command(task: Task, inputs: Inputs, arguments: list[str]) -> None:
    result = task.try_run([inputs.host.file("gpu-bench"), *arguments, "--json"])
    task.report.attach(task.name, result.stdout + result.stderr)
    if result.returncode:
        output = tail(result.stderr or result.stdout)
        raise BenchError(f"it has ended with code {result.returncode}: {tail(output, 1)}\n{output}")
    task.report.check(f"`{task.name}` succeeds", True, "report.md has its output")


def run_gpu_bench(task: Task, inputs: Inputs) -> None:
    commands = [["time"], ["step", "llama8b-8", "1x8192", "--fp8", "--profile"]]
    commands.append(["serve", "1x128", "128x128", "1x8192", "--profile"])
    # Only the check has sizes that the mocks can compute.
    for arguments in [["check"]] if inputs.host.is_rehearsal else [*commands, ["check"]]:
        task.attempt(" ".join(["gpu-bench", *arguments]), 60, run_command, inputs, arguments)
