"""One worker's computing: profiling, gradients, evaluation and model parallelism.

It may import `tasks` and the layers below that.
"""
