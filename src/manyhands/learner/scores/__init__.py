"""Evaluates a model: its loss, its metrics and its scores by class.

It may import what `learner` may.
"""
