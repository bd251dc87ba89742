"""Reimplements the commonly used parts of the library in SageMaker's XGBoost image, which is not on PyPI."""
