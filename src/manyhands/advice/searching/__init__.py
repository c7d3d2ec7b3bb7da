"""The search of ``advise --task``, which trains. `of_task` in the folder above has its steps.

It may import what `advice` may.
"""
