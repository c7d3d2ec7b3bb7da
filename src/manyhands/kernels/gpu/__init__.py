"""The codes of exchanges on GPUs, as Triton kernels. Only `exchange` can be imported without Triton.

It may import what `kernels` may.
"""
