"""Describes this machine and checks whether it is idle."""

import os
import platform
import re
import time
from pathlib import Path

# AMD virtual machines often report no model, so infer it from the CPU family and AVX-512 support.
ZEN_GENERATIONS = {
    (23, False): "Zen or Zen 2",
    (25, False): "Zen 3",
    (25, True): "Zen 4",
    (26, True): "Zen 5",
}
# The machine counts as idle when other processes use at most this many cores.
MAX_BUSY_CORES = 0.15
IDLE_WAIT_SECONDS = 300


def describe() -> dict[str, str]:
    first_cpu = Path("/proc/cpuinfo").read_text().split("\n\n")[0]
    fields = dict(re.findall(r"(?m)^(.*?)\s*: (.*)$", first_cpu))
    flags = fields.get("flags", "").split()

    cpu_model = re.sub(r"\((R|TM)\)", "", fields.get("model name", platform.machine()))
    if fields.get("vendor_id") == "AuthenticAMD":
        zen = ZEN_GENERATIONS.get((int(fields["cpu family"]), "avx512f" in flags))
        cpu_model += f" ({zen})" if zen else ""

    simd = "AVX-512" if "avx512f" in flags else "AVX2" if "avx2" in flags else "no AVX2"
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    cores = len(os.sched_getaffinity(0))
    return {
        "processor": cpu_model,
        "machine": f"{cores} cores with {simd}, {memory_gib:.0f} GiB, {system}",
    }


def identity() -> str:
    """Returns a string that identifies this machine, even among machines of the same type."""
    path = Path("/etc/machine-id")
    return f"{describe()} {platform.node()} {path.read_text() if path.exists() else ''}"


def wait_until_idle() -> bool:
    def busy_seconds() -> float:
        user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
        return (user + nice + system) / os.sysconf("SC_CLK_TCK")

    for second in range(IDLE_WAIT_SECONDS):
        if second == 10:
            print("waiting until this machine is idle", flush=True)
        before = busy_seconds()
        time.sleep(1)
        if busy_seconds() - before <= MAX_BUSY_CORES:
            return True
    return False
