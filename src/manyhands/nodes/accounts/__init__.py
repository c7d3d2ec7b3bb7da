"""Counts a node's time, bytes and work.

It may import what `nodes` may.
"""
