"""Loads the final model of a run, and applies it to new data.

It may import all plug-ins but `sites`.
"""
