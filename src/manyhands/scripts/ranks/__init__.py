"""What ``manyhands launch`` installs in each process of a script. `script_process` is the entrance.

It may import all of `scripts` but `ssh`.
"""
