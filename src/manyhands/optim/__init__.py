"""Optimizers of flat vectors, and schedules of the learning rate.

It may import only `utils`.
"""
