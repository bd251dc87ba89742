"""Runs functions created through the Lambda-compatible API."""
