"""Replacements for the libraries in AWS's images that cannot be installed from PyPI.

Jobs and endpoints import these modules by their original names, without the `cohort.libraries` prefix.
"""
