"""The measurements of `speed/streaming.py`."""
