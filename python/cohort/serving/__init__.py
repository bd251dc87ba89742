"""What `serve/src/handler.py` needs to load a model and to answer with it.

The replica sends these modules to the model's Python, where the package has another name. So they
import each other relatively, and import a library only when a model needs it.
"""
