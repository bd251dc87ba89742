"""From a raw table to one model that takes raw rows: a flow, and the best mix of many candidates.

`draft.py` writes the flow, and `prepared.py` runs it. `search.py` decides what is fitted next,
`lanes.py` has it fitted by `families.py`, and `ensemble.py` is what is saved and served.
`forecast` turns series into such a table.
"""

REPORT, FLOW = "report.json", "flow.toml"
# In a model for SageMaker's API: the classes as its table spells them.
LABELS = "labels.json"
