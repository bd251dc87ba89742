"""Flows: steps that prepare a table. Each step adds to one query of DuckDB.

What a step fits becomes constants in that query. So the same query, over the rows of a request,
is the model of the flow (`algorithms/flow/serve.py`).
"""
