"""Measures Cohort and PyTorch on a GPU host. `run.py` is the entry point."""
