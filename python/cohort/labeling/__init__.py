"""Labeling jobs. `check` validates the data, and `editor` collects human labels in Label Studio."""
