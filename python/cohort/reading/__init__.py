"""Typed tables in DuckDB. The files are parsed by `cohort.table`."""

from ..monitor.tables import literal
from .database import Column, Database, Frame, quoted
from .sources import read

__all__ = ["Column", "Database", "Frame", "literal", "quoted", "read"]
