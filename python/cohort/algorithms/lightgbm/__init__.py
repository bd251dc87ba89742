"""Training and serving with LightGBM, on one or several instances."""
