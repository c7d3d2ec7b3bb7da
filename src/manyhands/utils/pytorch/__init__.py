"""What PyTorch needs in order to behave alike everywhere: devices, defaults, loaders, and tensors on disk.

It may import all other folders of `utils`.
"""
