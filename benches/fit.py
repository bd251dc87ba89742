#!/usr/bin/env python3
"""How long `fit()` of the SageMaker SDK takes for a script of three lines.

Usage: cluster up & eval "$(cluster env)"; benches/fit.py
The cluster needs `coordinator.refuse_ignored_protections = false`.
Needs the package `sagemaker<3`. The first job installs scikit-learn, unless the host has done that before.
"""

import pathlib
import tempfile
import time

import sagemaker
from sagemaker.sklearn import SKLearn

SCRIPT = """import joblib, sklearn.linear_model
model = sklearn.linear_model.LinearRegression().fit([[1], [2]], [2, 4])
joblib.dump(model, "/opt/ml/model/model.joblib")
"""

with tempfile.TemporaryDirectory() as folder:
    script, seconds = pathlib.Path(folder, "train.py"), []
    script.write_text(SCRIPT)
    for _ in range(4):
        estimator = SKLearn(str(script), "1.2-1", instance_type="ml.m5.large", role=sagemaker.get_execution_role())
        start = time.monotonic()
        estimator.fit()
        seconds.append(f"{time.monotonic() - start:.1f} s")
print("fit():", ", ".join(seconds))
