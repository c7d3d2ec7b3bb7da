"""Builds on a stored run: takes its weights, trains it for longer, or replays it.

It may import what `trainer` may.
"""
