"""Models that workers divide into stages or shards, and blocks that are recomputed.

It may import all of `learner`.
"""
