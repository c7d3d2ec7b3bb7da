"""What the launchers and the ranks of a job share: addresses, the store and its key, and the project's files.

It imports no other folder of `scripts`.
"""
