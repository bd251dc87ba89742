"""Builds a Dockerfile with buildah and pushes the image to the cluster's registry."""


class BuildError(Exception):
    """A build failure, with a one-line message for the user."""
