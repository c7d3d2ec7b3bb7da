"""What this machine has: cores, memory, network interfaces and installed packages.

Of the folders in `utils`, it may import `terminal` and `processes`.
"""
