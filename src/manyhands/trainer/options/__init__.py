"""The options of a run, and the questions about its strategy. `specification` holds them all.

It imports nothing else of `trainer`.
"""
