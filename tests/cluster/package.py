"""Uses the `cohort` package as a notebook user would. A cluster must be running in the current folder."""

import io
import math
import os
import signal
import sys
from contextlib import redirect_stderr, redirect_stdout, suppress

import numpy
import pandas

import cohort

HOSTILE_ARGUMENT = "--json $(id); 'é' {x}"
JOB_SCRIPT = """
import os, sys, time
with open(os.environ["CLUSTER_METRICS_FILE"], "w") as file:
    print('{"step": 1, "loss": 0.5}\\n{"step": 2, "loss": NaN}', file=file)
print(sys.argv[1], os.environ["WORD"])
time.sleep(float(sys.argv[2]))
"""


def expect_error(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except cohort.Error as error:
        return error
    sys.exit(f"{function.__name__} has succeeded")


class InterruptingStdout(io.StringIO):
    """Sends SIGINT, like a notebook's stop button, once the job has printed its arguments."""

    def write(self, text):
        if f"{HOSTILE_ARGUMENT} {HOSTILE_ARGUMENT}" in text:
            os.kill(os.getpid(), signal.SIGINT)
        return super().write(text)


job = cohort.run("python3", "-c", JOB_SCRIPT, HOSTILE_ARGUMENT, 600, env={"WORD": HOSTILE_ARGUMENT})
stderr = io.StringIO()
with redirect_stdout(InterruptingStdout()), redirect_stderr(stderr), suppress(KeyboardInterrupt):
    cohort.wait(job)
assert f"@{job.id} continues" in stderr.getvalue(), stderr.getvalue()

cohort.stop(job)
assert expect_error(cohort.wait, job).kind == "job-stopped"
points = cohort.metrics(job, metric="loss")
assert list(points.step) == [1, 2] and points.value[0] == 0.5 and math.isnan(points.value[1])
assert "--ranks" in str(expect_error(cohort.run, "true", rank=2))

sizes = numpy.arange(200) / 200
towns = ['a,"b"', "Köln"] * 100
frame = pandas.DataFrame(
    {"size": sizes, "town": towns, HOSTILE_ARGUMENT: numpy.where(sizes > 0.5, "yes", "no")}
)

assert "`size`" in str(expect_error(cohort.train, frame, name="buys", target="sise"))
job = cohort.train(frame, name="buys", target=HOSTILE_ARGUMENT, trials=1, keep="size")
cohort.wait(job)
assert job.model == "buys:1" and cohort.metrics(job, metric="test:auc").value[0] > 0.9

endpoint = cohort.deploy(job)
rows = frame.iloc[[5, 190]].drop(columns=HOSTILE_ARGUMENT)
rows.to_csv("rows.csv", index=False)
for data in (rows, rows[["town", "size"]], rows.to_numpy(), rows.to_dict("records"), "rows.csv"):
    response = cohort.predict(endpoint, data)
    assert [prediction["predicted_label"] for prediction in response["predictions"]] == [
        "no",
        "yes",
    ], response
cohort.stop(endpoint)
