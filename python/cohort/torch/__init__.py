"""PyTorch programs that recover in place."""
