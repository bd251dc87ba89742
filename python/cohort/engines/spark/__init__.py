"""Runs Spark in standalone mode on the nodes of a command."""
