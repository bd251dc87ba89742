"""Sequence-to-Sequence: a recurrent or convolutional encoder and decoder, with attention."""
