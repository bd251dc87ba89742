"""Takes the place of the libraries in AWS's images that cannot be installed from PyPI.

Jobs and endpoints import these modules by their own names, without `cohort.libraries`.
"""
