"""The commands. Each has a dataclass of its options."""
