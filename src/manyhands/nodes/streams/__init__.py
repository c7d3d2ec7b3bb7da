"""Exchanges that travel while the workers take further steps.

It may import what `nodes` may.
"""
