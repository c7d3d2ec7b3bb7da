"""Pages, tables and pictures of run folders. Nothing here imports torch."""
