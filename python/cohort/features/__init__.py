"""The offline feature store on DuckDB: loading tables, queries and point-in-time joins."""
