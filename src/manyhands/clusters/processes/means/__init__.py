"""Averages the gradients of real processes, exactly or coded, and checks the result. Scripts use it too.

It may import what `processes` may.
"""
