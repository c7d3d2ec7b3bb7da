"""Answers how to train on a cluster: on one device, on all with an exact method, or with little communication.

`advisor` is the entrance. Each source of knowledge fills a `comparison.Comparison`, which recommends one way:

- `of_model` asks the planner. ``manyhands plan`` gives the same answer, with a `plan.listing` of the layouts.
- `of_script` predicts from the steps that a `script` has timed.
  Both ask `between_hosts` what ``auto`` chooses, and what a strategy costs in a script.
- `of_estimate` reads the quick estimate.
- `size` sees that a task is too large, and asks the planner instead.
- `of_task` searches, and `answer` describes the result. `step` measures the model,
  `throughput` predicts the `settings`,
  `shortlist` chooses among them, `target` says what they must reach, `search` compares them in `trials`, and
  `finalists` times the best.

It may import all but `cli`.
"""
