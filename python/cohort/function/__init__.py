"""The functions of Lambda's API."""
