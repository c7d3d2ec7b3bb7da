"""All that depends on this machine or on its operating system, such as cores, memory, signals, files and the shell.

No other part asks which system it runs on, except the emulated hosts, which are Linux's own.
"""
