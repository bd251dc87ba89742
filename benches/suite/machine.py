"""What this machine is, and whether it is idle."""

import os
import platform
import re
import time
from pathlib import Path

# AMD's virtual machines often name no model.
ZEN = {(23, False): "Zen or Zen 2", (25, False): "Zen 3", (25, True): "Zen 4", (26, True): "Zen 5"}
# The cores that other processes may use when a part begins, and how long it waits for that.
BUSY_MAX, WAIT_SECONDS = 0.15, 300


def describe() -> dict[str, str]:
    first = Path("/proc/cpuinfo").read_text().split("\n\n")[0]
    fields = dict(re.findall(r"(?m)^(.*?)\s*: (.*)$", first))
    flags = fields.get("flags", "").split()
    processor = re.sub(r"\((R|TM)\)", "", fields.get("model name", platform.machine()))
    if fields.get("vendor_id") == "AuthenticAMD":
        zen = ZEN.get((int(fields["cpu family"]), "avx512f" in flags))
        processor += f" ({zen})" if zen else ""
    vectors = "AVX-512" if "avx512f" in flags else "AVX2" if "avx2" in flags else "no AVX2"
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    cores = len(os.sched_getaffinity(0))
    return {
        "processor": processor,
        "machine": f"{cores} cores with {vectors}, {memory:.0f} GiB, {system}",
    }


def identity() -> str:
    """Differs between machines of one type, too."""
    path = Path("/etc/machine-id")
    return f"{describe()} {platform.node()} {path.read_text() if path.exists() else ''}"


def becomes_idle() -> bool:
    def busy_seconds() -> float:
        user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
        return (user + nice + system) / os.sysconf("SC_CLK_TCK")

    for second in range(WAIT_SECONDS):
        if second == 10:
            print("waiting until this machine is idle", flush=True)
        before = busy_seconds()
        time.sleep(1)
        if busy_seconds() - before <= BUSY_MAX:
            return True
    return False
