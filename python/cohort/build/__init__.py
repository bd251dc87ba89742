"""Builds a Dockerfile with buildah, and keeps the image in the cluster's registry."""


class BuildError(Exception):
    """One line for the user."""
