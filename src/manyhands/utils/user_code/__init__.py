"""Loads the user's Python files, and tells the user's code from installed code.

It may import all folders of `utils` but `config` and `pytorch`.
"""
