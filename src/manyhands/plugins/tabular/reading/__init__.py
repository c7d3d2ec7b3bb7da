"""From the bytes of a file to the cells of a table, and to what their text means.

It may import what `tabular` may.
"""
