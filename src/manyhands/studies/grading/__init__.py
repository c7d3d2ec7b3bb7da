"""Grades a folder of solutions of an exercise.

It may import what `studies` may.
"""
