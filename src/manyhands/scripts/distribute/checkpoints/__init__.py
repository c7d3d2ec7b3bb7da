"""The checkpoints of a script, on hosts that need not share a disk.

It may import what `distribute` may.
"""
