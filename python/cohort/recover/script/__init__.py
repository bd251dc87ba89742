"""Keeps the state of the user's script that the libraries' checkpoints omit.

`holders.py` decides where to look, `values.py` copies and restores one value, and `tracker.py` finds the values that
training has changed. `kept.py` shares them between the ranks and stores them with a checkpoint.
"""
