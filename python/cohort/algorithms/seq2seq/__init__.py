"""Sequence-to-Sequence: a recurrent encoder and decoder, with attention."""
