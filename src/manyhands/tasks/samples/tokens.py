"""What datasets of texts and their losses agree on. This module does not import torch."""

IGNORED = -1
"""the target of a position that does not count in the loss, such as padding"""
