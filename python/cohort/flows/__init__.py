"""Flows: sequences of data preparation steps, compiled into a single DuckDB query.

Values that a step fits become constants in the query. The same query, run over a request's rows, is therefore the
flow's model (`algorithms/flow/serve.py`).
"""
