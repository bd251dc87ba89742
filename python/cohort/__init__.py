"""Cohort's Python code."""
