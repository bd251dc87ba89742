"""Latent Dirichlet allocation, by variational EM with NumPy and SciPy."""
