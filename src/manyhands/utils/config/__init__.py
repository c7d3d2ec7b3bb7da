"""Values with a text form, options, units and checked JSON.

It may import all folders of `utils` but `pytorch`.
"""
