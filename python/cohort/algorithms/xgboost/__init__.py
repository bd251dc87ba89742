"""Training and serving with XGBoost, on one or several instances.

The source of this package's `__main__.py` is `frontends/sagemaker/src/xgboost.py`.
"""
