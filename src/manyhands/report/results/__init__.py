"""From runs to numbers: series, their quantities, and their ranking.

It imports no other folder of `report`.
"""
