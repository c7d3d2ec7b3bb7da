"""What the numbers say: the sentences and tables from which the builders make a document.

Of the folders in `report`, it may import `charts` and `results`.
"""
