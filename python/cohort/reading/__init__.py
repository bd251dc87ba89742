"""Reads tables as people save them into DuckDB, with a type for each column."""

from ..monitor.tables import literal
from .database import Column, Database, Frame, quoted
from .sources import read

__all__ = ["Column", "Database", "Frame", "literal", "quoted", "read"]
