"""The modules that `serve/src/handler.py` uses to load a model and serve requests.

The replica sends these modules to the model's interpreter, where the package has a different name. They therefore
use relative imports, and import a library only when a model needs it.
"""
