"""All that depends on this machine: cores, memory, devices, forks, Ray and the terminal."""
