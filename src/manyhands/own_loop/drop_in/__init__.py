"""`manyhands.DistributedDataParallel`, for a script that is not changed at all."""
