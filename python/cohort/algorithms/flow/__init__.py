"""The model of a flow. `flows/model.py` saves it, so it has no schema."""

FILE = "flow.json"
# The rows of the tables that it joins.
JOINED = "joined.sqlite"
