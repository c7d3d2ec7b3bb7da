"""`distribute`: a strategy in a script that keeps its own training loop."""
