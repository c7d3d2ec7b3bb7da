"""Values with a text form, options, units, checked JSON, and users' own files."""
