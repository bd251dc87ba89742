"""Sequence-to-Sequence: a recurrent encoder and decoder, with attention."""

from .. import disable_openmp_spinning, pause_garbage_collection

disable_openmp_spinning()
pause_garbage_collection()
