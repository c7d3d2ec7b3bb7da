"""Shows text, tables and progress in a terminal or a notebook.

Of the folders in `utils`, it may import only `processes`.
"""
