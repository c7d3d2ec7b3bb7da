"""Tables: from files and DataFrames to the numbers that a model gets.

`readers` makes `rows` from a file, and `table` gives their cells a meaning. `inference` describes a table in a
`summary`, and the summaries of one table or of many sites make a `schema`. With that, `encoding` makes samples.

Only `files`, `frames`, `layout`, `schema`, `summary` and `words` can be imported without pyarrow.
"""
