"""The suffixes of files with tables."""

JSON_LINES = (".jsonl", ".ndjson")
PLAIN = (".csv", ".tsv", *JSON_LINES)
PARQUET = (".parquet", ".pq")
WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
COMPRESSIONS = (".gz", ".bz2", ".xz", ".zst", ".zip")
SUFFIXES = (*PLAIN, *PARQUET, *WORKBOOKS, ".data", ".tab")
"""of the files that can only be tables. A file with another name is one if a task says so"""
