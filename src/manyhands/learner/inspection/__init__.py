"""Profiles a task once, and gives its `manyhands.tasks.profile.Profile`. `profiling` has the steps.

It may import all of `learner` but `parallel`.
"""
