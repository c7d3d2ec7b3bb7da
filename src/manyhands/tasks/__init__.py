"""`Task`, and its data: sources, samplers and partitions."""
