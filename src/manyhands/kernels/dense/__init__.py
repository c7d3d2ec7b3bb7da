"""Kernels for the layers of transformers of any size, and PyTorch's own on all cores.

It may import what `kernels` may.
"""
