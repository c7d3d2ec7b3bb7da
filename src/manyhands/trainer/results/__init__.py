"""What a run leaves behind: evaluations, checkpoints, ``run.json``, and the display of its progress.

It may import what `trainer` may.
"""
