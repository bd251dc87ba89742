"""Tables in DuckDB, with a type for each column. `cohort.table` reads the files."""

from ..monitor.tables import literal
from .database import Column, Database, Frame, quoted
from .sources import read

__all__ = ["Column", "Database", "Frame", "literal", "quoted", "read"]
