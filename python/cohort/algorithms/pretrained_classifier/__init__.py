"""Fine-tunes a model of transformers to classes of texts or images."""
