"""`distribute`: a strategy in a script that keeps its own training loop.

Of `scripts`, it may import only `job`.
"""
