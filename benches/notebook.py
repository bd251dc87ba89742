#!/usr/bin/env python3
"""Runs a notebook that was written for SageMaker on a new cluster, and lists the jobs that it created.

Usage: benches/notebook.py CLUSTER NOTEBOOK [--skip REGEX] [--raises REGEX] [--data s3://BUCKET/KEY=FILE]... [--image NAME=FOLDER]...
Run it with a Python that has IPython and the packages of the notebook. The notebook runs in its own folder.
Exits with 1 if a cell does not end as expected.
"""

import argparse
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

from IPython.core.interactiveshell import InteractiveShell


class Shell(InteractiveShell):
    def enable_gui(self, gui=None):
        """`%matplotlib inline` calls this. There are no windows."""


def run_cells(notebook, skip, raises):
    # As in Jupyter, a notebook can import the modules beside it.
    sys.path[0] = ""
    shell = Shell.instance()
    shell.extension_manager.load_extension("storemagic")
    for number, cell in enumerate(json.loads(notebook.read_text())["cells"]):
        source = "".join(cell["source"])
        if cell["cell_type"] != "code" or re.search(skip, source):
            continue
        start = time.monotonic()
        # IPython does not raise an error if a shell command fails.
        works = shell.run_cell(source).success and not shell.user_ns.pop("_exit_code", 0)
        print(f"== cell {number}: {'done' if works else 'failed'} after {time.monotonic() - start:.1f} s", flush=True)
        if works == bool(re.search(raises, source)):
            print(f"cell {number} did not end as expected", file=sys.stderr, flush=True)
            os._exit(1)


def upload(variables, uri, path):
    import boto3

    keys = {name.lower(): variables[name] for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")}
    s3 = boto3.client("s3", variables["AWS_REGION"], endpoint_url=variables["AWS_ENDPOINT_URL"], **keys)
    bucket, key = uri.removeprefix("s3://").split("/", 1)
    s3.create_bucket(Bucket=bucket)
    s3.upload_file(path, bucket, key)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("notebook", type=lambda path: pathlib.Path(path).resolve())
    parser.add_argument("--skip", default="(?!)", help="leaves out the cells that match")
    parser.add_argument("--raises", default="(?!)", help="the cells that match must fail")
    parser.add_argument("--data", action="append", default=[], help="an object that the notebook expects to find")
    parser.add_argument("--image", action="append", default=[], help="a base image, which is built first")
    parser.add_argument("--cells", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.cells:
        run_cells(args.notebook, args.skip, args.raises)
        # Some notebooks leave threads that send requests for ever.
        os._exit(0)
    with tempfile.TemporaryDirectory() as folder:
        ask = lambda *words: subprocess.check_output([args.cluster, *words], cwd=folder, text=True)
        up = subprocess.Popen([args.cluster, "--json", "up", "--port", "0", "--slots", "8"], cwd=folder, stdout=subprocess.PIPE)
        try:
            up.stdout.readline()
            variables = os.environ | json.loads(ask("--json", "env", "--docker"))
            variables["PATH"] = os.path.dirname(sys.executable) + os.pathsep + variables["PATH"]
            # What `%store` saved in another run refers to another cluster.
            variables["IPYTHONDIR"] = folder
            for pair in args.data:
                upload(variables, *pair.rsplit("=", 1))
            for name, context in (pair.split("=", 1) for pair in args.image):
                ask("build", os.path.abspath(context), "-t", name)
            # A new process, because Python reads PYTHONPATH when it starts.
            command = [sys.executable, __file__, args.cluster, args.notebook, "--cells", "--skip", args.skip, "--raises", args.raises]
            ended = subprocess.run(command, cwd=args.notebook.parent, env=variables)
            print(ask("jobs", "--all"))
        finally:
            up.terminate()
            up.wait()
    sys.exit(ended.returncode)


if __name__ == "__main__":
    main()
