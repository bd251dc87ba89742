"""The model of a flow. `flows/model.py` saves it, so it has no schema."""

FILE = "flow.json"
