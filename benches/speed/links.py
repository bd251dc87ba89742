"""Compares training on two hosts with PyTorch DDP, over links with a limited rate and a delay.

Usage: PYTORCH_VENV/bin/python benches/speed/links.py CLUSTER PYTORCH_VENV [--rounds N] [--steps N] [--only CASE …]

The hosts are network namespaces with one core each, so this needs root and iproute2. Both sides train the GPT of
train.py. Cohort uses its defaults, which include TLS between ranks. DDP does not encrypt, and uses the fastest of
`PEER_SETTINGS`. The case `loss` compares the training loss with bf16 and with f32 gradients.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster, wait_until
from harness.link import ADDRESSES, DEVICE, Link, shaped_link
from train import HERE, gpt_job, text_file

SAMPLES_PER_RANK = 8
SEQUENCE_LENGTH = 128
WARMUP_STEPS = 3
# Buckets below the default of 25 MB let DDP start to send earlier.
PEER_SETTINGS = {
    "DDP": ["--bucket-mb", "4"],
    "compiled DDP": ["--tuned", "--bucket-mb", "4"],
}
BF16_GRADIENTS = "parallel.gradient_precision=bf16"


@dataclass(frozen=True)
class Case:
    label: str
    megabits_per_second: int
    target: float
    round_trip_ms: int = 0
    uses_bf16: bool = False


CASES = {
    "gigabit": Case("1 Gbit/s", 1000, target=1.15),
    "delay": Case("1 Gbit/s, 2 ms", 1000, target=1.15, round_trip_ms=2),
    "slow": Case("200 Mbit/s", 200, target=1.1),
    "bf16": Case("200 Mbit/s, bf16", 200, target=1.1, uses_bf16=True),
}


class LinkedCluster(Cluster):
    """A worker on each host of a link. The coordinator and the command line run on host 0."""

    def __init__(self, program: str, folder: Path, link: Link) -> None:
        super().__init__(program, folder, "--config", "cluster.toml")
        self.link = link
        self.job_numbers = itertools.count(1)

    @property
    def base_command(self) -> list[str]:
        return self.link.command(0, *super().base_command)

    def start(self) -> None:
        certificates = [self.program, "certs", "--output", str(self.folder / "tls")]
        subprocess.run(certificates, check=True, capture_output=True)
        self.write_config("cluster")
        self.spawn("coordinator", [*self.base_command, "coordinator"], "coordinator.log")

        for host in (0, 1):
            name = f"host{host}"
            self.write_config(name)
            worker = [self.program, "--config", f"{name}.toml", "worker", "--name", name]
            # Without the label, the ranks would notice that they can share memory.
            environment = self.env | {"COHORT_HOST_LABEL": name}
            self.spawn(name, self.link.command(host, *worker), f"{name}.log", env=environment)
        wait_until("the workers", lambda: len(self.run_json_lines("workers", check=False)) == 2)

    def write_config(self, name: str) -> None:
        (self.folder / f"{name}.toml").write_text(
            f'[cluster]\ndir = "{name}"\ntoken_file = "tls/token"\n'
            f'[coordinator]\nnode = 1\nmembers = [{{ node = 1, address = "{ADDRESSES[0]}:7070" }}]\n'
            f'[store]\nuri = "file://{self.folder}/store"\n[http]\nlisten = "127.0.0.1:0"\n'
            '[tls]\nca = "tls/ca.pem"\ncertificate = "tls/host.pem"\nkey = "tls/host.key"\n'
        )

    def train(self, job: str, steps: int, *settings: str) -> float:
        """Runs the job on both hosts, and returns the median seconds from one step to the next."""
        name = f"name=gpt-{next(self.job_numbers)}"
        command = [*self.base_command, "--json", "submit", job, "--follow"]
        command += set_flags(WARMUP_STEPS + steps, name, *settings)

        with subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE) as submit:
            events = (json.loads(line).get("event") for line in submit.stdout or ())
            step_ends = [time.monotonic() for event in events if event == "step"]
        assert submit.returncode == 0, f"{command} has failed"
        assert len(step_ends) == WARMUP_STEPS + steps, "every step is reported"

        measured_ends = step_ends[WARMUP_STEPS - 1 :]
        return statistics.median(end - start for start, end in itertools.pairwise(measured_ends))


def set_flags(steps: int, *settings: str) -> list[str]:
    """Returns the flags of a job on two ranks."""
    sizes = ["resources.ranks=2", f"batch.global={2 * SAMPLES_PER_RANK}", f"stop.max_steps={steps}"]
    return [f"--set={setting}" for setting in (*sizes, *settings)]


def train_peer(link: Link, venv: str, text: str, steps: int, options: list[str]) -> float:
    """Runs DDP on both hosts, and returns the median seconds of a step."""
    command = [f"{venv}/bin/python", f"{HERE}/peer_train.py", "gpt", "--data", text, *options]
    command += ["--batch", str(SAMPLES_PER_RANK), "--steps", str(steps)]
    environment = os.environ | {
        "MASTER_ADDR": ADDRESSES[0],
        "MASTER_PORT": "29500",
        "WORLD_SIZE": "2",
        "GLOO_SOCKET_IFNAME": DEVICE,
        "OMP_NUM_THREADS": "1",
    }

    ranks = [
        subprocess.Popen(
            link.command(host, *command),
            env=environment | {"RANK": str(host)},
            stdout=subprocess.PIPE,
        )
        for host in (0, 1)
    ]
    outputs = [rank.communicate()[0] for rank in ranks]
    assert all(rank.returncode == 0 for rank in ranks), f"{command} has failed"
    return float(json.loads(outputs[0].splitlines()[-1])["step_median"])


def compare(case: Case, args: argparse.Namespace, folder: Path, job: str, text: str) -> None:
    our_settings = [BF16_GRADIENTS] if case.uses_bf16 else []
    hook = ["--bf16-hook"] if case.uses_bf16 else []

    with (
        shaped_link(case.megabits_per_second, case.round_trip_ms) as link,
        LinkedCluster(args.cluster, folder, link) as cluster,
    ):
        cluster.start()

        our_seconds = []
        peer_seconds: dict[str, list[float]] = {setting: [] for setting in PEER_SETTINGS}
        sent_bytes = 0
        for _ in range(args.rounds):
            sent_before = link.sent_bytes()
            our_seconds.append(cluster.train(job, args.steps, *our_settings))
            sent_bytes = link.sent_bytes() - sent_before
            for setting, options in PEER_SETTINGS.items():
                seconds = train_peer(link, args.venv, text, args.steps, options + hook)
                peer_seconds[setting].append(seconds)

    peer = min(peer_seconds, key=lambda setting: statistics.median(peer_seconds[setting]))
    bits_per_step = 8 * sent_bytes / (WARMUP_STEPS + args.steps)
    link_share = bits_per_step / statistics.median(our_seconds) / (case.megabits_per_second * 1e6)
    results.check(f"the gradients cross the link at {case.label}", link_share > 0.1)

    tokens = 2 * SAMPLES_PER_RANK * SEQUENCE_LENGTH
    results.ratio(
        f"gpt, {case.label}",
        [tokens / seconds for seconds in our_seconds],
        [tokens / seconds for seconds in peer_seconds[peer]],
        "tokens/s",
        peer=peer,
        target=case.target,
        note=f"{100 * link_share:.0f} %",
    )


def compare_losses(program: str, folder: Path, job: str, steps: int) -> None:
    def final_loss(name: str, *settings: str) -> float:
        flags = set_flags(steps, f"name={name}", *settings)
        events = Cluster(program, folder).run_json_lines("submit", "--local", job, *flags)
        losses = [event["loss"] for event in events if event.get("event") == "step"]
        return float(statistics.mean(losses[-max(1, steps // 10) :]))

    exact = final_loss("f32")
    rounded = final_loss("bf16", BF16_GRADIENTS)
    name = f"change of the loss with bf16, after {steps} steps"
    results.figure(name, 100 * abs(rounded / exact - 1), "%", at_most=0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.realpath)
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--loss-steps", type=int, default=200)
    parser.add_argument("--only", nargs="+", choices=[*CASES, "loss"], default=[*CASES, "loss"])
    args = parser.parse_args()
    os.environ.setdefault("COHORT_OFFLINE", "1")

    with tempfile.TemporaryDirectory(prefix="cohort-links-") as root:
        text = text_file(root)
        job = gpt_job(root, text)
        for name in args.only:
            folder = Path(root, name)
            folder.mkdir()
            if name == "loss":
                compare_losses(args.cluster, folder, job, args.loss_steps)
            else:
                compare(CASES[name], args, folder, job, text)
    results.finish()


if __name__ == "__main__":
    main()
