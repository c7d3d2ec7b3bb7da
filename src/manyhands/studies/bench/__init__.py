"""Measures communication, batch sizes and scaling, for ``manyhands bench``.

It may import what `studies` may.
"""
