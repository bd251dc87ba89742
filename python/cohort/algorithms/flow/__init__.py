"""Serves a fitted flow (a list of data preparation steps) as a model.

There is no `schema.toml`, because the model is saved by `flows/model.py` rather than trained.
"""

FLOW_FILE = "flow.json"
# Holds the rows of the tables that the flow joins.
JOINED_TABLES_FILE = "joined.sqlite"
