"""The strategy ``auto`` in a script: it measures the link and the coding, and `choosing` applies the rule.

It may import what `distribute` may.
"""
