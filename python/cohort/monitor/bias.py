"""Entry point for Clarify analyses without SHAP, which need a smaller Python environment."""

from .clarify import analyze
from .job import main

if __name__ == "__main__":
    main(analyze)
