"""Cohort's Python code."""

import os
import sys

# Python 3.10 ignores the variable, so a user's `numpy.py` would take the place of the library.
_IS_IGNORED = os.environ.get("PYTHONSAFEPATH") and not hasattr(sys.flags, "safe_path")
if _IS_IGNORED and sys.argv[:1] == ["-m"] and sys.path[:1] == [os.getcwd()]:
    del sys.path[0]
