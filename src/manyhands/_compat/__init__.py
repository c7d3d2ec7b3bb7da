"""What earlier releases need, so that their stored runs go on.

- `legacy` is all that the trainer asks for a stored run. It uses `stored_tables`, `earlier_tables`,
  `earlier_guesses`.
- `earlier_reports` completes stored advice, plans and benchmarks for reports.
- `revisions` lists the fixes that have changed results. A new run records those that concern it.
"""
