"""Faster ways to compute gradients than eager PyTorch. Each has to pass `gate.admit`."""
