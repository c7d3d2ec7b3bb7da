"""Starts worker processes, and lets them find each other.

It may import what `processes` may.
"""
