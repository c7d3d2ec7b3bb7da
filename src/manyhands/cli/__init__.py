"""The commands. Each has a dataclass of its options.

It may import all other packages, and none imports it.
"""
