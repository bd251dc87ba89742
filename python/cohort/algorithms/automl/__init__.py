"""AutoML: turns a raw table into a model that accepts raw rows.

The model is a flow (a list of data preparation steps) followed by an ensemble of the best candidates. `draft.py`
generates the flow, and `prepared.py` runs it. `search.py` chooses the next trial, `lanes.py` dispatches it to the
learners in `families.py`, and `ensemble.py` defines the saved model. `forecast` converts time series into a table
for the same search. On a large table, the search uses a sample (`sampling.py`), and `refit.py` schedules the final fit.
"""

REPORT_FILE = "report.json"
FLOW_FILE = "flow.toml"
# Holds the reason if the model has failed the check against the baseline. The registry marks such a model.
FAILED_CHECK_FILE = "failed-check.txt"
# The class labels as spelled in the input table. Only saved for jobs from the SageMaker API.
LABELS_FILE = "labels.json"
