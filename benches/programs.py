#!/usr/bin/env python3
"""What `cluster run` promises of every program: its exit code, its last line, and that a flood of output slows nobody.

Usage: benches/programs.py CLUSTER_BINARY [--runs N]
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time

FLOOD = """
import time
begun = time.time()
for second in range(10):
    for line in range(10_000):
        print(second * 10_000 + line)
    time.sleep(max(0, begun + second + 1 - time.time()))
print("took", round(time.time() - begun, 1))
"""
STEADY = """
import time
most = 0
for _ in range(1000):
    begun = time.time()
    print("x")
    time.sleep(0.01)
    most = max(most, time.time() - begun)
print("longest", round(most, 3))
"""


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("--runs", type=int, default=100)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        command = [os.path.abspath(args.binary), "--dir", os.path.join(folder, "c")]
        up = subprocess.Popen([*command, "up", "--port=0", "--slots=4"], stdout=subprocess.PIPE, text=True)
        up.stdout.readline()
        run = lambda *program: subprocess.run([*command, "run", "--", *program], capture_output=True, text=True)
        try:
            wrong, times = [], []
            for number in range(args.runs):
                begun, code = time.time(), number % 100
                done = run("sh", "-c", f"seq {number}; echo last {number}; exit {code}")
                times.append(time.time() - begun)
                if done.returncode != code or done.stdout.splitlines()[-1:] != [f"last {number}"]:
                    wrong.append((number, done.returncode, done.stdout[-80:], done.stderr))
            print(f"{args.runs} runs: {len(wrong)} with a wrong exit code or last line; "
                  f"{sorted(times)[len(times) // 2]:.2f} s each (median)")
            flood = subprocess.Popen([*command, "run", "--", sys.executable, "-c", FLOOD], stdout=subprocess.PIPE, text=True)
            steady = run(sys.executable, "-c", STEADY)
            lines = flood.stdout.read().splitlines()
            is_whole = lines[:-1] == [str(line) for line in range(100_000)]
            print(f"10,000 lines a second: {'all' if is_whole else 'NOT all'} of them arrive, the program {lines[-1]} s; "
                  f"a quiet program beside it: {steady.stdout.splitlines()[-1]} s for a line")
            for fault in wrong[:5]:
                print(fault)
        finally:
            up.terminate()
            up.wait()
    sys.exit(bool(wrong) or not is_whole)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
