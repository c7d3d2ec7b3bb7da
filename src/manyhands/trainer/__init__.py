"""The life of a run, which `trainer.Trainer` shows, and what all clusters share of it."""
