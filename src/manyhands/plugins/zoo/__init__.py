"""The built-in models and datasets, and those of the Hugging Face hub."""
