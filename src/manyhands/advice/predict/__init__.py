"""Predicts the time of a run without training, and measures the hardware for that.

It may import what `advice` may.
"""
