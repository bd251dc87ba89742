"""Single-instance training and serving with CatBoost."""
