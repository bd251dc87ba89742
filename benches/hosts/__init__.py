"""The host matrix, which tests Cohort in a virtual machine. Start with `matrix.py`."""
