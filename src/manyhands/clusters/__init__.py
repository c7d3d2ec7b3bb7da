"""Where nodes run: in a simulation, as real processes, or on emulated hosts."""
