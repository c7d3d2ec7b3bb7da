"""One worker's computing: profiling, gradients, evaluation and model parallelism."""
