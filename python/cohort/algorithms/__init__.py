"""Built-in algorithms backed by Python libraries.

`python/src/library.rs` discovers them by directory. Each directory contains:

- `schema.toml`, which describes the hyperparameters, channels and metrics;
- `requirements.txt`, which pins the packages for training and serving;
- `__main__.py`, the training entry point, run once per instance;
- `serve.py`, whose class `Served` handles inference requests.
"""

import gc
import os
import sys

# Saved with each model as `{"cohort_module": DIRECTORY}`. An optional `cohort_server` key names a module in that
# directory that serves the model instead of `serve`.
ALGORITHM_FILE = "algorithm.json"


def disable_openmp_spinning() -> None:
    """Makes idle OpenMP threads sleep. Call this before importing PyTorch.

    On a busy host, spinning threads make small steps much slower.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")


def pause_garbage_collection() -> None:
    """Speeds up the imports of a training process, which create many objects but little garbage.

    `loop.main` resumes the collection. Does nothing unless `python -m` is looking for its module.
    """
    # Python sets this argument only while it imports the packages of `python -m`.
    if sys.argv[:1] == ["-m"]:
        gc.disable()
