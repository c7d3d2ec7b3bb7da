"""Values with a text form, checked files, and all that depends on the machine or the operating system."""
