"""Object2Vec: two sequence encoders, and a network that compares their embeddings."""

from .. import disable_openmp_spinning, pause_garbage_collection

disable_openmp_spinning()
pause_garbage_collection()
