"""Watches a strategy of your own, so that a mistake in it gets one line with its place.

It may import what `nodes` may.
"""
