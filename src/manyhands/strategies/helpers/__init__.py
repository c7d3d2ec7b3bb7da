"""What several strategies share, and what checks a strategy of your own. Nothing here is a method itself.

It may import what `strategies` may.
"""
