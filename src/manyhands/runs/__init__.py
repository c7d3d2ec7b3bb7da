"""The folder of a run: its formats, their migrations, and reading it without torch."""
