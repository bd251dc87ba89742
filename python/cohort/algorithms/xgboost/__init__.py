"""XGBoost, on one or several instances. Its `__main__.py` is `frontends/sagemaker/src/xgboost.py`."""
