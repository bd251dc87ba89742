"""Loading 60,000 labelled images: Cohort beside torchvision and pandas, alternating, in one run.

Usage: benches/data.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--images N]
The virtual environment needs torchvision, pandas, pyarrow and pillow beside PyTorch.
Cohort's time is that of the whole command `cluster data check`, start and decoding included; the
peers' begins after their imports.
"""

import argparse
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time

import results

os.environ.setdefault("COHORT_OFFLINE", "1")

FOLDER = """
import sys, time, resource, torch, torchvision
from torchvision.transforms import v2
begun = time.perf_counter()
look = v2.Compose([v2.Grayscale(), v2.PILToTensor()])
data = torchvision.datasets.ImageFolder(sys.argv[1], look)
count = 0
for images, labels in torch.utils.data.DataLoader(data, batch_size=256, num_workers=int(sys.argv[2])):
    count += len(labels)
"""
CSV = """
import sys, time, resource, pandas
begun = time.perf_counter()
count = len(pandas.read_csv(sys.argv[1]))
"""
PARQUET = CSV.replace("read_csv", "read_parquet")
END = """
own, children = (resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
print(count, time.perf_counter() - begun, (own + children) / 1024)
"""


def make(folder, count):
    """28x28 digits of noise around ten patterns, as class folders, as CSV and as Parquet."""
    import numpy
    import pandas
    from PIL import Image
    random = numpy.random.default_rng(1)
    patterns = random.integers(0, 200, (10, 28, 28)) * (random.random((10, 28, 28)) < 0.3)
    labels = numpy.arange(count) % 10
    images = (patterns[labels] + random.integers(0, 55, (count, 28, 28))).astype(numpy.uint8)
    images *= (patterns[labels] > 0)
    for label in range(10):
        os.makedirs(os.path.join(folder, "images", str(label)))
    for at, (label, image) in enumerate(zip(labels, images)):
        Image.fromarray(image).save(os.path.join(folder, "images", str(label), f"{at:06}.png"))
    frame = pandas.DataFrame(images.reshape(count, -1), columns=[f"p{n}" for n in range(784)])
    frame.insert(0, "label", labels)
    frame.to_csv(os.path.join(folder, "images.csv"), index=False)
    frame.to_parquet(os.path.join(folder, "images.parquet"), index=False)


def ours(binary, path, count):
    """Seconds and MB of a whole command."""
    begun = time.perf_counter()
    child = subprocess.Popen([binary, "data", "check", "--json", path], stdout=subprocess.PIPE)
    text = child.stdout.read().decode()
    _, status, usage = os.wait4(child.pid, 0)
    if status or f'"samples":{count}' not in text:
        sys.exit(f"{path}: status {status}: {text}")
    return time.perf_counter() - begun, usage.ru_maxrss / 1024


def theirs(python, script, path, count, threads):
    done = subprocess.run([python, "-c", script + END, path, str(threads)], capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    found, seconds, megabytes = done.stdout.split()
    assert int(found) == count
    return float(seconds), float(megabytes)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--images", type=int, default=60_000)
    args = parser.parse_args()
    python = os.path.join(args.venv, "bin", "python")
    threads = len(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as folder:
        # Apart, or the size of its libraries would count as that of every command started here.
        maker = multiprocessing.Process(target=make, args=(folder, args.images))
        maker.start()
        maker.join()
        print(f"{args.images} images of 28x28, {threads} threads or worker processes each\n")
        for name, peer, script, path in [
            ("PNG", "torchvision", FOLDER, "images"),
            ("CSV", "pandas", CSV, "images.csv"),
            ("Parquet", "pandas", PARQUET, "images.parquet"),
        ]:
            path = os.path.join(folder, path)
            rounds = [(ours(args.binary, path, args.images), theirs(python, script, path, args.images, threads))
                      for _ in range(args.rounds + 1)][1:]
            seconds = ([r[side][0] for r in rounds] for side in (0, 1))
            memory = [statistics.median(r[side][1] for r in rounds) for side in (0, 1)]
            results.ratio(f"loading images from {name}", *seconds, "s", peer=peer, target=1, note="{:.0f}/{:.0f} MiB".format(*memory))
    results.finish()


main()
