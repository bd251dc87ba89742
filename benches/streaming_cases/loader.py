"""Measures the loader's memory, its reads, and how well it hides latency."""

from .common import GIB
from .datasets import SEQUENCES_PER_GIB
from .scan import Host

HOSTS = 4
FULL_SAMPLES = {"tokens": 1000 * SEQUENCES_PER_GIB, "tars": 1_280_000, "folders": 1_280_000}
# Enough steps to replace the shuffle window several times.
STEADY_STEPS = {"tokens": 2000, "tars": 300, "folders": 300}
START_STEPS = 4
START_SECONDS = 2
LATENCY_SECONDS = 0.030
CONSUMER_SECONDS = 15


def measure_memory(host: Host, kind: str) -> None:
    """Uses a single rank. That needs the most memory, because it holds the windows of all lanes."""
    tenth = host.prepare(kind, host.benchmark.scaled(FULL_SAMPLES[kind] // 10))
    steps = min(STEADY_STEPS[kind], tenth.epoch_steps(ranks=1))
    tenth_result = host.scan(tenth, steps=steps)
    print(f"  {tenth}: {tenth_result}")

    full = host.prepare(kind, 10 * tenth.samples)
    full_result = host.scan(full, steps=steps)
    print(f"  {full}: {full_result}")

    growth = full_result.peak_mib / tenth_result.peak_mib
    print(f"{full}: {full_result.peak_mib:.0f} MiB, {growth:.2f} times the memory for a tenth")


def measure_resume(host: Host, kind: str) -> None:
    dataset = host.prepare(kind, host.benchmark.scaled(FULL_SAMPLES[kind]))
    # A slow consumer lets the read-ahead finish, so that the count does not depend on timing.
    rate = START_STEPS * dataset.rank_batch // START_SECONDS

    fresh = host.scan(dataset, steps=START_STEPS, rate=rate)
    print(f"  fresh start: {fresh}")

    start_step = dataset.epoch_steps(ranks=1) * 9 // 10
    resumed = host.scan(dataset, steps=START_STEPS, rate=rate, start_step=start_step)
    print(f"  from step {start_step}: {resumed}")

    ratio = resumed.fetched_bytes / fresh.fetched_bytes
    print(f"{dataset}: a resume reads {ratio:.2f} times as much as a fresh start")


def measure_epoch(host: Host, kind: str) -> None:
    """Runs the ranks one after another. Like separate hosts, they share no cached blocks."""
    dataset = host.prepare(kind, host.benchmark.scaled(FULL_SAMPLES[kind]))
    data_bytes = sum(generated.size for generated in host.server.objects.values())
    measured_hosts = host.benchmark.measured_hosts

    fetched_bytes = 0
    for rank in range(measured_hosts):
        result = host.scan(dataset, ranks=HOSTS, rank=rank)
        print(f"  host {rank}: {result}")
        assert abs(result.timing.samples - dataset.samples / HOSTS) <= dataset.rank_batch
        fetched_bytes += result.fetched_bytes

    ratio = fetched_bytes * HOSTS / measured_hosts / data_bytes
    summary = f"{dataset}: {HOSTS} hosts fetch {ratio:.2f} times the {data_bytes / GIB:.2f} GiB"
    if measured_hosts < HOSTS:
        summary += f" (extrapolated from {measured_hosts})"
    if dataset in host.indexing_bytes:
        summary += f", and {host.indexing_bytes[dataset] / data_bytes:.2f} times more on first use"
    print(summary)


def measure_latency(host: Host, kind: str) -> None:
    """Takes the peak rate without latency, which makes the consumer faster and the test harder."""
    dataset = host.prepare(kind, host.benchmark.scaled(FULL_SAMPLES[kind] // 10))
    epoch_steps = dataset.epoch_steps(ranks=1)
    peak = host.scan(dataset, steps=min(STEADY_STEPS[kind], epoch_steps))
    print(f"  peak rate: {peak}")

    rate = round(peak.timing.steady_rate / 2)
    steps = min(CONSUMER_SECONDS * rate // dataset.rank_batch, epoch_steps)
    host.server.latency_seconds = LATENCY_SECONDS
    delayed = host.scan(dataset, steps=steps, rate=rate)
    host.server.latency_seconds = 0
    print(f"  with latency: {delayed}")

    print(
        f"{dataset}: a consumer of {rate:,} samples/s waits {delayed.waiting_fraction:.1%} "
        f"of its time, and builds batches for {delayed.batching_fraction:.1%}"
    )
