"""The built-in algorithms that a library trains. `python/library.rs` finds them by their folders:

- `schema.toml` describes the hyperparameters, channels and metrics;
- `requirements.txt` pins the packages for training and serving;
- `__main__.py` trains, in one process for each instance, with a `Job`;
- `serve.py` has the class `Served`, which answers requests.
"""

import os

# A file of each model: `{"cohort_module": FOLDER}`. With `cohort_server`, that module of the
# folder serves it instead of `serve`.
MARKER = "algorithm.json"


def wait_passively() -> None:
    """Before PyTorch is imported. On a busy host, threads that spin slow down small steps a lot."""
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
