"""Finds the fastest way to train a task on a network, within a budget of time.

`advisor` has the steps in their order:

1. `step` measures the model.
2. `throughput` predicts the speed of the `settings`, and `shortlist` chooses among them.
3. `target` says what they must reach. `search` tunes and compares them, in the runs of `trials`.
4. `recommendation` names one, and `answer` describes it.
"""
