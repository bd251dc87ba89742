"""Runs test scripts from this folder in one process, and prints a JSON line after each.

Usage: run_suite.py SCRIPT[,SCRIPT...] [ARGUMENT...]. Each script receives the arguments.
"""

import contextlib
import json
import runpy
import sys
from pathlib import Path

script_names = sys.argv.pop(1).split(",")

for name in script_names:
    # Importing `support` creates the test bucket, which an earlier script may have deleted.
    sys.modules.pop("support", None)

    script = Path(__file__).with_name(f"{name}.py")
    with contextlib.redirect_stdout(sys.stderr):
        runpy.run_path(str(script), run_name="__main__")
    print(json.dumps({"passed": name}), flush=True)
