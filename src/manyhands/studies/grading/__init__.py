"""Grades a folder of solutions of an exercise."""
