"""`Task`, and its data: sources, samplers and partitions.

It may import `updates`, `optim` and `utils`.
"""
