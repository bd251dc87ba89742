"""Runs JupyterLab as a notebook's process (see `coordinator/core/src/kinds/notebook.rs`)."""
