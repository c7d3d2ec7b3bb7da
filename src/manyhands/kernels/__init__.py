"""Faster ways to compute gradients than eager PyTorch. Each has to pass `gate.admit`.

It may import `clusters` and the layers below that, which load it only by name.
"""
