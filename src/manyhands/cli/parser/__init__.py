"""Turns the fields of a command's dataclass into options and help, and the words of a command into that dataclass.

It may import what `cli` may.
"""
