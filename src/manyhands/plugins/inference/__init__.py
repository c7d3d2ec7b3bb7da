"""Loads the final model of a run, and applies it to new data."""
