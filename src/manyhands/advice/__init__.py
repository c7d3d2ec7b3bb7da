"""Answers how to train on a cluster: on one device, on all with an exact method, or with little communication.

`advisor` is the entrance. Each source of knowledge fills a `comparison.Comparison`, which recommends one way:

- `of_model` asks the planner. ``manyhands plan`` gives the same answer, with a `plan.listing` of the layouts.
- `of_script` predicts from the steps that a `script` has timed.
  Both ask `between_hosts` what ``auto`` chooses, and what a strategy costs in a script.
- `of_estimate` reads the quick estimate.
- `size` sees that a task is too large, and asks the planner instead.
- `of_task` searches, after `step` has measured the model. In `searching/`, `throughput` predicts the `settings`,
  `shortlist` chooses among them, and `target` says what they must reach. Then `search` compares them in `trials`,
  `finalists` times the best, and `answer` describes the result.

It may import all but `exercises` and `cli`.
"""
