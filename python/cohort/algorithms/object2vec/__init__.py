"""Object2Vec: two encoders of sequences, and a network that compares their vectors."""

from .. import wait_passively

wait_passively()
