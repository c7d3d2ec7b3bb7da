"""The life of a run, which `trainer.Trainer` shows, and what all clusters share of it.

`preparation` turns the `options` and a task into an `experiment`. A cluster's `backend` gets its learners and nodes
from the `runtime`, and hands each epoch to the `writer`.

It may import `runs` and the layers below that.
"""
