"""Image datasets in their official file formats: catalogue, download, readers. Nothing here imports torch."""
