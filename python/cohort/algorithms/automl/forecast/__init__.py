"""Time series forecasting with a single global model for all series and all horizon steps.

`series.py` aligns rows to the regular time grid from `frequency.py`. `lags.py` turns a series' history into
features, `known.py` adds those of columns such as prices, and `rows.py` selects the rows for the search.
`forecaster.py` defines the saved model, and `evaluation.py` compares it with the baselines.
"""
