"""What ``manyhands launch`` adds to torchrun: a store, checks before the start, and messages of one line.

Of `scripts`, it may import `distribute`, `stalls` and `job`.
"""
