"""Sequence-to-Sequence: a recurrent encoder and decoder, with attention."""

from .. import wait_passively

wait_passively()
