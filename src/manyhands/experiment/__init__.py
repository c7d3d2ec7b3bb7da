"""From a specification to a prepared run, and the end of its rounds."""
