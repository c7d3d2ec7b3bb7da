"""The codes of ``eden`` and ``streaming-sgd``, in PyTorch. `eden` and `signs` are the entrances.

It may import what `updates` may.
"""
