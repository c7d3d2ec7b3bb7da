"""From the data that users have to `sources` of samples, with their classes, batches and subsets.

It may import what `tasks` may.
"""
