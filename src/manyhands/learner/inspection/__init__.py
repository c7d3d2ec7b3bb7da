"""Profiles a task once, and gives its `manyhands.tasks.profile.Profile`. `profiling` has the steps."""
