"""Object2Vec: two sequence encoders, and a network that compares their embeddings."""

from .. import disable_openmp_spinning

disable_openmp_spinning()
