"""The built-in models and datasets, and those of the Hugging Face hub.

Of the plug-ins, it may import only `tabular`.
"""
