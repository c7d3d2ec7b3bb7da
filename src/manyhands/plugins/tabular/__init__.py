"""Tables: from files and DataFrames to the numbers that a model gets.

`reading/` makes rows from a file, and `table` gives their cells a meaning. `inference` describes a table in a
`summary`, and the summaries of one table or of many sites make a `Schema`. With that, `encoding` makes samples.
`people` says which rows belong together, and `placeholders` finds numbers that stand for a missing value.
The core enters through `plugin`, and through `task` for a task with a name.

Only `frames`, `parts`, `plugin` and `summary` can be imported without pyarrow, and in `reading/`, only `files`,
`layout`, `lists` and `words`.

It imports no other plug-in.
"""
