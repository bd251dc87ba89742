"""Sequence-to-Sequence: a recurrent encoder and decoder, with attention."""

from .. import disable_openmp_spinning

disable_openmp_spinning()
