"""Two network namespaces that stand for hosts, joined by a link with a limited rate and a delay.

It needs root and iproute2. `tc tbf` limits each direction. Many kernels lack `netem`, so a link with a delay consists
of two TUN devices, between which a thread of this process copies the packets.
"""

import collections
import contextlib
import fcntl
import json
import os
import select
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

DEVICE = "link0"
ADDRESSES = ("10.213.0.1", "10.213.0.2")
# Large packets keep the copying thread's CPU time low. The offloads of a veth pair do the same for a link without it.
TUN_MTU = 65000
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
BURST_BYTES = 256 << 10


@dataclass(frozen=True)
class Link:
    """The two hosts are numbered 0 and 1. Each has the core with its number."""

    namespaces: tuple[str, str]

    def command(self, host: int, *arguments: str) -> list[str]:
        """Returns a command that runs `arguments` on a host."""
        cores = sorted(os.sched_getaffinity(0))
        core = cores[host % len(cores)]
        return [
            "ip",
            "netns",
            "exec",
            self.namespaces[host],
            "taskset",
            "-c",
            str(core),
            *arguments,
        ]

    def sent_bytes(self) -> int:
        """Returns how many bytes host 0 has sent over the link."""
        output = run("ip", "-n", self.namespaces[0], "-json", "-stats", "link", "show", DEVICE)
        return int(json.loads(output)[0]["stats64"]["tx"]["bytes"])


def run(*arguments: str) -> str:
    return subprocess.run(arguments, check=True, stdout=subprocess.PIPE, text=True).stdout


@contextlib.contextmanager
def shaped_link(megabits_per_second: int, round_trip_ms: float = 0) -> Iterator[Link]:
    """Creates the hosts and their link for the duration of the block."""
    namespaces = (f"cohort-{os.getpid()}-0", f"cohort-{os.getpid()}-1")
    with contextlib.ExitStack() as cleanup:
        for namespace in namespaces:
            run("ip", "netns", "add", namespace)
            cleanup.callback(run, "ip", "netns", "delete", namespace)

        if round_trip_ms:
            cleanup.enter_context(delayed_devices(namespaces, round_trip_ms / 2000))
        else:
            peer = ("peer", "name", DEVICE, "netns", namespaces[1])
            run("ip", "-n", namespaces[0], "link", "add", DEVICE, "type", "veth", *peer)

        rate = ("rate", f"{megabits_per_second}mbit", "burst", str(BURST_BYTES), "latency", "50ms")
        for namespace, address in zip(namespaces, ADDRESSES, strict=True):
            run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", DEVICE)
            run("ip", "-n", namespace, "link", "set", DEVICE, "up")
            run("ip", "-n", namespace, "link", "set", "lo", "up")
            run("tc", "-n", namespace, "qdisc", "add", "dev", DEVICE, "root", "tbf", *rate)
        yield Link(namespaces)


@contextlib.contextmanager
def delayed_devices(namespaces: tuple[str, str], delay_seconds: float) -> Iterator[None]:
    """Gives each namespace a TUN device, and copies packets between them during the block."""
    with contextlib.ExitStack() as cleanup:
        descriptors = []
        for host, namespace in enumerate(namespaces):
            descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            cleanup.callback(os.close, descriptor)
            descriptors.append(descriptor)

            name = f"cohort{os.getpid()}-{host}"
            request = struct.pack("16sH", name.encode(), IFF_TUN_WITHOUT_HEADER)
            fcntl.ioctl(descriptor, TUNSETIFF, request)
            run("ip", "link", "set", name, "netns", namespace)
            run("ip", "-n", namespace, "link", "set", name, "name", DEVICE, "mtu", str(TUN_MTU))

        stop = threading.Event()
        thread = threading.Thread(target=copy_packets, args=(descriptors, delay_seconds, stop))
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(stop.set)
        yield


def copy_packets(descriptors: list[int], delay_seconds: float, stop: threading.Event) -> None:
    # With a real-time priority, the delay does not grow while the ranks keep all cores busy.
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))

    other_end = dict(zip(descriptors, reversed(descriptors), strict=True))
    in_flight: collections.deque[tuple[float, int, bytes]] = collections.deque()
    while not stop.is_set():
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
        readable, _, _ = select.select(descriptors, [], [], timeout)
        for descriptor in readable:
            packet = os.read(descriptor, TUN_MTU)
            in_flight.append((time.monotonic() + delay_seconds, other_end[descriptor], packet))

        while in_flight and in_flight[0][0] <= time.monotonic():
            _, destination, packet = in_flight.popleft()
            # A device that is not up yet refuses packets.
            with contextlib.suppress(OSError):
                os.write(destination, packet)
