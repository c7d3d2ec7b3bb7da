"""Each kind of report has one builder, which makes its document.

It may import all of `report` but `views` and `live`.
"""
