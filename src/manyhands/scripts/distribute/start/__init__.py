"""What a script's run checks and settles before its first step. `startup` is the entrance.

It may import what `distribute` may.
"""
