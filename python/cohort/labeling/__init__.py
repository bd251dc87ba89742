"""Labeling jobs. `check` reads the data, and `editor` asks people for labels in Label Studio."""
