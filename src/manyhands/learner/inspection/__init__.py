"""Examines a task once, and gives its `manyhands.tasks.profile.Profile`. `examination` has the steps."""
