"""Sends customer records to the endpoint `churn`, to simulate production traffic."""

import argparse
import csv
import gzip
import json
import pathlib
import random
import subprocess
import sys
import time
import urllib.error
import urllib.request

HERE = pathlib.Path(__file__).parent

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--requests", type=int, default=500)
parser.add_argument("--rate", type=float, default=50, help="requests per second")
parser.add_argument("--drift", action="store_true", help="calls last four times as long as before")
parser.add_argument("--url", help="the endpoint's address; by default, it asks `cluster`")
options = parser.parse_args()

if options.url is None:
    try:
        console = subprocess.check_output(["cluster", "console", "--print", "--json"])
    except (OSError, subprocess.CalledProcessError):
        sys.exit("error: `cluster` did not give the endpoint's address; name it with --url")
    options.url = json.loads(console)["url"] + "endpoints/churn/invocations"

with gzip.open(HERE / "customers.csv.gz", "rt", newline="") as file:
    header, *rows = csv.reader(file)

if options.drift:
    seconds_column = header.index("Seconds of Use")
    for row in rows:
        row[seconds_column] = str(4 * int(row[seconds_column]))
    # Simulate the company's next data export. Write it only once, because the pipeline may be reading it.
    export = HERE / "exports" / "later.csv"
    if not export.exists():
        with export.open("w", newline="") as output:
            csv.writer(output, lineterminator="\n").writerows([header, *rows])

correct_count = 0
for *features, has_churned in random.Random(0).choices(rows, k=options.requests):
    request = urllib.request.Request(
        options.url, ",".join(features).encode(), {"Content-Type": "text/csv"}
    )
    try:
        with urllib.request.urlopen(request) as response:
            correct_count += round(float(response.read())) == int(has_churned)
    except urllib.error.HTTPError as error:
        sys.exit(f"error: {options.url} answered {error.code}: {error.read().decode().strip()}")
    except OSError as error:
        sys.exit(f"error: no response from {options.url}: {error}; see `cluster endpoints`")
    time.sleep(1 / options.rate)

print(f"{correct_count} of {options.requests} answers were right")
