"""How processes and threads start, end and write their output, on each operating system.

It imports no other folder of `utils`.
"""
