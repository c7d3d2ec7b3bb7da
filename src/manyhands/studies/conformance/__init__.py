"""What every strategy must fulfil. `manyhands.check_strategy` and the tests of the built-in strategies share this.

It may import what `studies` may.
"""
