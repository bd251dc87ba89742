"""Runs a command on Spark or Ray. Each of the command's processes is one *node*, and process 0 is the *head*.

This code runs in the user's Python, so it needs only the standard library of Python 3.8.
"""
