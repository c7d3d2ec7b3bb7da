"""Lets a task's own optimizer and scheduler work on flat vectors.

It may import what `learner` may.
"""
