"""The parts of the library in SageMaker's XGBoost image that scripts use. PyPI does not have it."""
