"""Refuses a run that would go wrong, and warns of one that may: before it starts, or at an evaluation.

It may import what `trainer` may.
"""
