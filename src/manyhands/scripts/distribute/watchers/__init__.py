"""What looks at a script's steps without taking part in them: warnings, times and the status line.

It may import what `distribute` may.
"""
