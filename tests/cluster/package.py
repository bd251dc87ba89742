"""What a user does in a notebook. The current folder has a running cluster."""

import io
import math
import os
import signal
import sys
from contextlib import redirect_stderr, redirect_stdout, suppress

import numpy
import pandas

import cohort

WORD = "--json $(id); 'é' {x}"
PROGRAM = """
import os, sys, time
with open(os.environ["CLUSTER_METRICS_FILE"], "w") as file:
    print('{"step": 1, "loss": 0.5}\\n{"step": 2, "loss": NaN}', file=file)
print(sys.argv[1], os.environ["WORD"])
time.sleep(float(sys.argv[2]))
"""


def failure(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except cohort.Error as error:
        return error
    sys.exit(f"{function.__name__} has succeeded")


class Interrupting(io.StringIO):
    """Presses the button when the program has printed its words."""

    def write(self, text):
        if f"{WORD} {WORD}" in text:
            os.kill(os.getpid(), signal.SIGINT)
        return super().write(text)


job = cohort.run("python3", "-c", PROGRAM, WORD, 600, env={"WORD": WORD})
said = io.StringIO()
with redirect_stdout(Interrupting()), redirect_stderr(said), suppress(KeyboardInterrupt):
    cohort.wait(job)
assert f"@{job.id} continues" in said.getvalue(), said.getvalue()
cohort.stop(job)
assert failure(cohort.wait, job).kind == "job-stopped"
points = cohort.metrics(job, metric="loss")
assert list(points.step) == [1, 2] and points.value[0] == 0.5 and math.isnan(points.value[1])
assert "--ranks" in str(failure(cohort.run, "true", rank=2))

sizes = numpy.arange(200) / 200
towns = ['a,"b"', "Köln"] * 100
frame = pandas.DataFrame(
    {"size": sizes, "town": towns, WORD: numpy.where(sizes > 0.5, "yes", "no")}
)
assert "`size`" in str(failure(cohort.train, frame, name="buys", target="sise"))
job = cohort.train(frame, name="buys", target=WORD, trials=1, keep="size")
cohort.wait(job)
assert job.model == "buys:1" and cohort.metrics(job, metric="test:auc").value[0] > 0.9
endpoint = cohort.deploy(job)
rows = frame.iloc[[5, 190]].drop(columns=WORD)
rows.to_csv("rows.csv", index=False)
for data in (rows, rows[["town", "size"]], rows.to_numpy(), rows.to_dict("records"), "rows.csv"):
    answer = cohort.predict(endpoint, data)
    assert [it["predicted_label"] for it in answer["predictions"]] == ["no", "yes"], answer
cohort.stop(endpoint)
