"""JupyterLab as the program of a notebook (`coordinator/core/src/kinds/notebook.rs`)."""
