"""Runs Ray on the nodes of a command."""
