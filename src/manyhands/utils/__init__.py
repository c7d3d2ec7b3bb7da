"""What knows nothing of training. Only this package asks which system it runs on, apart from the emulated hosts.

It imports no other part of manyhands.
"""
