"""Forecasts, by one model for all series and all steps ahead.

`series.py` puts rows on the regular times of `frequency.py`. `lags.py` turns the past of a series
into features, and `rows.py` chooses those for the search. `forecaster.py` is what is saved and served.
"""
