"""Reads and writes files as people and other programs use them: encodings, locks, and saves that are never cut.

Of the folders in `utils`, it may import `terminal` and `processes`.
"""
