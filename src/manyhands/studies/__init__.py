"""Studies: several runs that are planned, run, resumed and reported together.

It may import all but `advice`, `exercises` and `cli`.
"""
