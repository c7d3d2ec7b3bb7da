"""Computes the gradients of simulated workers on a Ray cluster."""
